"""Avro files, through fastavro: `format` reads them, `writer` writes them, and `types` converts to Arrow."""
