"""The directory protocol on HDFS, which falls back to the object store protocol if renames are unreliable."""

from jobrunner.commit.committer import OutputRequest
from jobrunner.commit.directory.committer import DirectoryCommitter
from jobrunner.commit.directory.hdfs_disk import RenameDisk
from jobrunner.commit.directory.maintenance import DirectoryLocation
from jobrunner.commit.object_store.checks import check_tree_output
from jobrunner.commit.object_store.committer import ObjectStoreCommitter
from jobrunner.commit.object_store.paths import ROOT, check_store_url
from jobrunner.commit.recovery import ManifestLocation
from jobrunner.data.storage.capabilities import open_store
from jobrunner.data.storage.hdfs import RENAME_SCHEMES, open_tree
from jobrunner.data.storage.urls import canonical_url, scheme_of
from jobrunner.support.spec.plan_values import CommitPlan, OutputTarget


class RenameCommitter(DirectoryCommitter):
    """A committer that publishes by renaming a directory on HDFS."""

    discards_eagerly = False  # The files of rejected attempts stay until the job's cleanup.

    def __init__(self, plan: CommitPlan) -> None:
        tree, path = open_tree(plan.output.url)
        super().__init__(plan, disk=RenameDisk(tree, can_replace=plan.output.can_swap), path=path)

    @classmethod
    def supports(cls, url: str) -> bool:
        return scheme_of(url) in RENAME_SCHEMES

    @classmethod
    def validate(cls, request: OutputRequest) -> OutputTarget:
        target = check_tree_output(request.url, request.mode, request.input.files)  # None if renames are unreliable.
        return target or ObjectStoreCommitter.validate(request)

    @classmethod
    def locate(cls, request: OutputRequest) -> str:
        return ObjectStoreCommitter.locate(request)

    @classmethod
    def open_location(cls, url: str) -> ManifestLocation:
        output = canonical_url(url)
        check_store_url(output)
        store, path = open_store(output)
        # Only the object store protocol creates this directory.
        if store.list_files(f"{path}/{ROOT}"):
            return ObjectStoreCommitter.open_location(url)
        tree, _ = open_tree(output)
        # False is safe on any server.
        return DirectoryLocation(path, RenameDisk(tree, can_replace=False))
