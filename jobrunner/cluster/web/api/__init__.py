"""The REST API.

app           dispatch and response cache       routes     route table, parameter parsing
rest          handlers                          openapi    OpenAPI document
source        the handlers' data source         views      JSON of attempts and parts
events        Server-Sent Events
"""
