"""The standby role: follows one leader, storing and acknowledging each of its commits.

    ATTACHING ──first page──▶ CATCHING_UP ──last page durable──▶ IN_SYNC

Rows arrive in any order, in pages (missed changes) and in commits (live changes). Of two versions of a task, the one
with the newer commit ID wins. The version vector advances only after the last page, because commits are missing until
then. Rows that arrive earlier are unreplicated, and the next leader requests them first. Metadata is never written
before the version vector that covers it; see disk/metadata.py.
"""

from enum import Enum

from taskd.core.effects import AnnounceRows, Log, Purge, Send
from taskd.protocol import messages as msg
from taskd.scheduler.disk.metadata import MetadataTable
from taskd.scheduler.disk.outbox import Continue, Outbox
from taskd.scheduler.disk.version_vector import VersionVector
from taskd.scheduler.replication.page_sender import PageSender


class Stage(Enum):
    """The stage of replication, as the standby sees it."""

    IDLE = "idle"
    ATTACHING = "attaching"
    CATCHING_UP = "catching_up"
    IN_SYNC = "in_sync"


class Standby:
    """Maintains this scheduler's replica of the leader's tasks."""

    def __init__(self, outbox: Outbox, sender: PageSender, metadata: MetadataTable) -> None:
        self.stage = Stage.IDLE
        self.term: msg.Term | None = None  # the term of the leader that we follow
        self.in_sync_since: float | None = None  # when we caught up with the last leader that we followed
        self._outbox = outbox
        self._page_sender = sender
        self._metadata = metadata
        self._page_number = 1  # the number of the next expected page
        self._streamed_lsn = 0  # the last commit of the leader's term that arrived completely
        self._has_partial_commit = False
        # Changes streamed while catching up. Pages that were read earlier do not include them.
        self._commits_during_catch_up: list[msg.CommitId] = []
        self._purged_during_catch_up: set[bytes] = set()
        self._metadata_during_catch_up: dict[msg.MetadataKey, tuple[int, msg.MetadataRow]] = {}  # with its LSN
        self._page_metadata: dict[msg.MetadataKey, msg.MetadataRow] = {}
        self._partial_commit_metadata: list[msg.MetadataRow] = []
        # The most recent commits. The leader streams commits while writing them, so they may not be on its disk yet.
        self._unconfirmed: tuple[msg.CommitId, ...] = ()

    def follow(self, term: msg.Term) -> None:
        """Replicate the leader of `term` from now on. The caller has already added the term to the outbox."""
        if self.term == term and self.stage is not Stage.IDLE:
            return
        self.unfollow()
        self.term = term
        self._attach()

    def _attach(self) -> None:
        """Restart replication by sending the leader our version vector, once our writes are durable.

        The leader responds with the rows that we are missing. A shared database needs no catch-up.
        """
        self.stage = Stage.ATTACHING
        self.in_sync_since = None
        self._page_number = 1
        self._streamed_lsn = 0
        self._has_partial_commit = False
        self._commits_during_catch_up = []
        self._purged_during_catch_up = set()
        self._metadata_during_catch_up = {}
        self._page_metadata = {}
        self._partial_commit_metadata = []
        self._unconfirmed = ()
        term = self.term
        assert term is not None

        def on_durable(now: float) -> None:
            if self.term == term and self.stage is Stage.ATTACHING:
                attach = msg.Attach(term, self._outbox.version_vector.commit_ids(), self._outbox.has_unreplicated)
                self._outbox.send(term.node_id, attach)
                if self._outbox.is_shared:
                    self.stage = Stage.IN_SYNC

        self._outbox.after_durable(Continue(on_durable))

    def unfollow(self) -> None:
        if self.term is not None:
            self._page_sender.stop(self.term.node_id)
        self.term = None
        self.stage = Stage.IDLE

    def _is_from_leader(self, sender: int, term: msg.Term) -> bool:
        return term == self.term and sender == term.node_id

    def leader_commits(self) -> list[msg.CommitId]:
        """Return the version vector that the leader is known to have on disk; empty unless we are in sync.

        It excludes our most recent commit, because the leader streams a commit while still writing it.
        """
        if self.stage is not Stage.IN_SYNC or self.term is None:
            return []
        unconfirmed = {commit_id.term: commit_id.lsn for commit_id in self._unconfirmed}
        commit_ids = [it for it in self._outbox.version_vector.commit_ids() if it.term not in unconfirmed]
        if self.term in unconfirmed:
            commit_ids.append(msg.CommitId(self.term, unconfirmed[self.term] - 1))
        return commit_ids

    def leader_has_commit(self, commit_id: msg.CommitId) -> bool:
        """Whether this commit is known to be durable on the leader.

        While we are in sync, that holds for all our commits except the most recent, which the leader may still be
        writing.
        """
        for last in self._unconfirmed:
            if last.term == commit_id.term:
                return self.stage is Stage.IN_SYNC and last.term == self.term and commit_id.lsn < last.lsn
        return self.stage is Stage.IN_SYNC and self._outbox.version_vector.covers(commit_id)

    def on_leader_idle(self) -> None:
        """Record that all of the leader's commits are durable on its disk, as it reports in a handover."""
        self._unconfirmed = ()

    # -- Sending rows to the leader ------------------------------------------------------------------------------------

    def on_wanted(self, sender: int, message: msg.Wanted) -> None:
        """Start sending the leader the missing rows that it requested."""
        if self._is_from_leader(sender, message.term):
            self._page_sender.start(sender, message.term, VersionVector(message.version_vector))

    # -- Receiving rows from the leader --------------------------------------------------------------------------------

    def on_page(self, sender: int, page: msg.Page, now: float) -> None:
        """Store and acknowledge a page of missed rows.

        The version vector advances only after the last page, when we are in sync.
        """
        if not self._is_from_leader(sender, page.term) or self.stage is Stage.IN_SYNC:
            return
        if page.number != self._page_number:
            return
        self.stage = Stage.CATCHING_UP
        self._page_number += 1
        outbox = self._outbox
        purged = self._purged_during_catch_up
        outbox.write_received_rows(row for row in page.rows if row.id not in purged)
        self._page_metadata.update((row.key, row) for row in page.metadata)
        pages_lsn = VersionVector(page.version_vector).lsn_of(page.term)
        if page.present is not None:
            outbox.apply_remote_purge(Purge(page.after, page.until, page.present, page.version_vector))
            # Do this on every page: if this node becomes leader before the last one, it must propagate these purges.
            outbox.record_purge(msg.CommitId(page.term, pages_lsn))
        if not page.is_last:
            if page.rows:
                outbox.set_has_unreplicated(has_unreplicated=True)
            self._send_when_durable(msg.PageTaken(page.term, page.number))
            return
        self._write_metadata(pages_lsn)
        outbox.advance_version_vector(page.version_vector)
        self._streamed_lsn = max(self._streamed_lsn, pages_lsn)
        outbox.advance_version_vector([*self._commits_during_catch_up, msg.CommitId(page.term, self._streamed_lsn)])
        self._commits_during_catch_up = []
        self._purged_during_catch_up = set()
        outbox.set_has_unreplicated(has_unreplicated=self._has_partial_commit)
        self.stage = Stage.IN_SYNC
        self.in_sync_since = now
        self._send_when_durable(msg.Replicated(page.term, self._streamed_lsn))
        outbox.after_durable(Log("info", "caught up with the leader", {"leader": sender, "lsn": self._streamed_lsn}))

    def _write_metadata(self, pages_lsn: int) -> None:
        """Replace our metadata with the leader's: the catch-up pages plus the commits streamed since.

        The pages reflect commits up to `pages_lsn`. No local metadata is lost, because the leader merged it first.
        """
        rows = self._page_metadata
        for lsn, row in self._metadata_during_catch_up.values():
            if lsn > pages_lsn:
                row.apply_to(rows)
        self._metadata.replace_all(rows)
        self._page_metadata = {}
        self._metadata_during_catch_up = {}

    def on_replicate(self, sender: int, message: msg.Replicate, now: float) -> None:
        """Store a commit, or part of one, streamed by the leader."""
        if not self._is_from_leader(sender, message.term):
            return
        outbox = self._outbox
        if self._streamed_lsn and message.lsn not in (self._streamed_lsn, self._streamed_lsn + 1):
            if message.lsn > self._streamed_lsn:
                # A commit was skipped, which cannot happen on a healthy connection. Reattach to avoid a gap.
                outbox.emit_now(Log("error", "missed a commit from the leader", {"lsn": self._streamed_lsn + 1}))
                self._attach()
            return
        if message.rows:
            outbox.write_received_rows(message.rows)
            outbox.after_durable(AnnounceRows(list(message.rows)))
        self._partial_commit_metadata += message.metadata
        commit_id = msg.CommitId(message.term, message.lsn)
        if message.purged:
            outbox.purge(list(message.purged))
            outbox.record_purge(commit_id)
            if self.stage is not Stage.IN_SYNC:
                self._purged_during_catch_up.update(message.purged)
        self._has_partial_commit = not message.is_last
        if self._has_partial_commit or (message.rows and self.stage is not Stage.IN_SYNC):
            outbox.set_has_unreplicated(has_unreplicated=True)
        if not message.is_last:
            return
        self._streamed_lsn = message.lsn
        self._unconfirmed = (*message.version_vector, commit_id)
        metadata = self._partial_commit_metadata
        self._partial_commit_metadata = []
        if self.stage is Stage.IN_SYNC:
            self._metadata.apply(metadata)
            outbox.advance_version_vector(self._unconfirmed)
            outbox.set_has_unreplicated(has_unreplicated=False)
            self._send_when_durable(msg.Replicated(message.term, message.lsn))
        else:
            self._commits_during_catch_up += message.version_vector
            self._metadata_during_catch_up.update((row.key, (message.lsn, row)) for row in metadata)

    def _send_when_durable(self, message: msg.PageTaken | msg.Replicated) -> None:
        """Send `message` once all writes so far are durable, unless we follow a different leader by then."""

        def on_durable(now: float) -> None:
            if self.term == message.term:
                self._outbox.emit_now(Send(message.term.node_id, message))

        self._outbox.after_durable(Continue(on_durable))
