"""An ordinary mrjob script, which knows nothing about jobrunner.

jobrunner mrjob examples/hadoop/word_count.py examples/data/rhymes -- --lower
"""

from mrjob.job import MRJob


class WordCount(MRJob):
    def configure_args(self):
        super().configure_args()
        self.add_passthru_arg("--lower", action="store_true", help="ignore case")

    def mapper(self, _, line):
        for word in (line.lower() if self.options.lower else line).split():
            yield word, 1

    def combiner(self, word, counts):
        yield word, sum(counts)

    def reducer(self, word, counts):
        yield word, sum(counts)


if __name__ == "__main__":
    WordCount.run()
