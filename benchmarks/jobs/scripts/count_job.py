"""The README's word count."""

from jobrunner import Job, Sum


def words(line: str):
    for word in line.split():
        yield word, 1


job = Job(map=words, reduce=Sum())
