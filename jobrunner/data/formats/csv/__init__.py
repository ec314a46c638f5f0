"""The pure core of CSV. It opens no file and logs nothing: `textual/csv*.py` do that, and call these functions.

    first lines ──layout──► dialect, names
    a block ──rows, arrow_rows──► columns of text, bad rows, remainder ──columns──► dicts or a record batch
    a sample of such columns ──inference──► types, notations, warnings

dialect        how a file writes its rows; `escapes` parses the dialects that have an escape character
quotes         what the quotes of a block show without parsing it
spellings      the options for None, numbers and dates, by column
sample         the input of inference; `odd_rows` finds its empty rows and totals
text_columns   what a sampled column is if it has no plain type
writer         rows and pairs as CSV, and back
"""
