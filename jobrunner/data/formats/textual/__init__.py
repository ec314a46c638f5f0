"""Line-based formats: `text`, `csv` and `jsonl`, all built on the line readers in `lines`."""
