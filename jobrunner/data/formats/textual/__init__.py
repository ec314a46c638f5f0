"""Line-based formats: `text`, `csv` and `jsonl`. All read their files through the shell in `blocks`."""
