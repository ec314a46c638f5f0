"""Stores keys in the cluster, enough for a snapshot, and exits while it holds a lock."""

import os

import jobrunner as jr

if __name__ == "__main__":
    client = jr.Client.from_dir("cluster")
    lock = client.lock("report", ttl=300)
    lock.acquire()
    with open("lock.token", "w") as file:
        print(lock.token, file=file)
    for number in range(25):
        client.kv.put(f"keys/{number}", b"value %d" % number)
    os._exit(0)
