"""Asks a paid service with the key from `env=`. The step after the calls fails while the file `outage` exists."""

import os
import sys
from dataclasses import dataclass

import jobrunner as jr


@dataclass
class Answer:
    question: str
    key_length: int


def ask(question):
    with open("calls", "a") as calls:
        print(question, file=calls)
    return Answer(question, len(os.environ["API_KEY"]))


def publish(answer):
    if os.path.exists("outage"):
        raise jr.NonRetryableError("the site is down")
    return {"question": answer.question, "key_length": answer.key_length}


if __name__ == "__main__":
    answers = jr.from_items(["why", "when"]).map(ask, expensive=True).map(publish)
    answers.write_json("answers", env={"API_KEY": "key-of-ann"}, resume="--resume" in sys.argv, masters=1, slots=1)
