"""The type rules, which every format and every dataset shares. `docs/reference/types.md` states them for users.

    Python values ──► rows.column_of ──► array ──► conversion.conform ──► array of a declared or common type
                            │                                                           │
                    inference.type_of                                            types.wider_type

types           families (such as all integers) and memory layouts of Arrow types, and the common type of two types
inference       the type of Python values
conversion      the conversion of an array to a type
rows            the only converter of Python values to Arrow, and the copying of a user's rows to dicts
ndarrays        numeric arrays to columns and back, for `rows` and for batches of NumPy and pandas
texts           columns as the text and JSON that Python gives for their values; `utc_offsets` has the zones
metadata        the metadata of columns: extension types, Hugging Face's features and GeoParquet
arrow           arrays from buffers and back, without pyarrow's slow imports
fields          the fields of a dict, a dataclass or a model
missing_text    NaN as the missing value of a column of text
object_reuse    copies of the objects that user code may modify after yielding them
torch_tensors   PyTorch's tensors as arrays and in pickles; `polars_constants` serializes Polars' expressions

This package knows nothing of files. Masters cannot import pyarrow, so they merge types in `support.spec.column_types`.
"""
