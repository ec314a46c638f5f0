"""Batch inference: add a sentence embedding to each document, with a model that each slot loads once.

jobrunner run examples/embeddings.py --output embeddings

The workers install the requirements, and download the model (90 MB) from Hugging Face. To use a model of your own, pass
`files=["model.onnx"]` to `to_job` and open it by that name.
"""

import numpy as np
import pyarrow as pa

import jobrunner as jr

MODEL = "Xenova/all-MiniLM-L6-v2"


class Embed:
    def setup_slot(self) -> None:
        import onnxruntime
        from huggingface_hub import hf_hub_download
        from tokenizers import Padding, Tokenizer

        options = onnxruntime.SessionOptions()
        options.intra_op_num_threads = 1  # The slots already use all CPUs.
        self.model = onnxruntime.InferenceSession(hf_hub_download(MODEL, "onnx/model.onnx"), options)
        tokenizer = Tokenizer.from_file(hf_hub_download(MODEL, "tokenizer.json"))
        tokenizer.padding = Padding()  # To the longest text of each batch.
        self.tokenizer = tokenizer.compile()
        jr.counter("models loaded").add()

    def __call__(self, documents: pa.RecordBatch) -> pa.RecordBatch:
        tokens = self.tokenizer.encode_batch(documents["text"].to_pylist())
        ids = np.array([encoding.ids for encoding in tokens])
        mask = np.array([encoding.attention_mask for encoding in tokens])
        states = self.model.run(None, {"input_ids": ids, "attention_mask": mask, "token_type_ids": 0 * ids})[0]
        vectors = (states * mask[..., None]).sum(axis=1, dtype=np.float32)
        vectors /= np.linalg.norm(vectors, axis=1, keepdims=True)
        return documents.append_column("embedding", pa.FixedSizeListArray.from_arrays(vectors.ravel(), 384))


documents = jr.read_json("examples/data/documents.jsonl")
embedded = documents.map_batches(Embed, batch_size=32)
job = embedded.to_job("parquet", requirements=["huggingface-hub", "onnxruntime", "tokenizers>=1,<2"])
