"""The REST API.

app           dispatch and response cache       routes     route table, parameter parsing
rest          handlers                          openapi    OpenAPI document
submission    job submission through a worker   events     Server-Sent Events
source        the handlers' data source         views      JSON of attempts and parts
"""
