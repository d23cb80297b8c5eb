"""Serialized types that were renamed or moved since the previous release.

Class names are not part of any format, so `tests/unit/test_formats.py` applies these renames before
it compares the two releases. Empty the table at each release.
"""

_TABLE = """
Answer
    ForwardedResponse
AnswerStatus
    ResponseStatus
Introduction
    LeaderHint
Request
    ForwardedRequest
cluster.agent.applied._Wire
    cluster.agent.endpoints.drain_acks._Wire
cluster.agent.gossip_view.GossipView
    cluster.agent.endpoints.gossip_view.GossipView
cluster.agent.gossip_view.RawRecord
    cluster.agent.endpoints.gossip_view.RawRecord
cluster.consensus.messages.Answer
    cluster.consensus.messages.ForwardedResponse
cluster.consensus.messages.AnswerStatus
    cluster.consensus.messages.ResponseStatus
cluster.consensus.messages.Introduction
    cluster.consensus.messages.LeaderHint
cluster.consensus.messages.Request
    cluster.consensus.messages.ForwardedRequest
cluster.consensus.recovery.Remains
    cluster.consensus.recovery.RecoveredState
cluster.consensus.snapshots.Snapshot
    cluster.consensus.storage.snapshots.Snapshot
cluster.consensus.wal.Identity
    cluster.consensus.storage.wal.Identity
cluster.consensus.wal._Append
    cluster.consensus.storage.wal._Append
cluster.consensus.wal._Commit
    cluster.consensus.storage.wal._Commit
cluster.consensus.wal._Truncate
    cluster.consensus.storage.wal._Truncate
cluster.consensus.wal._Vote
    cluster.consensus.storage.wal._Vote
cluster.control.standalone.MakeContainer
    cluster.control.standalone.CreateContainer
cluster.dispatch.requests.ReportedSighting
    cluster.dispatch.requests.LivenessEntry
cluster.dispatch.requests.SightingReport
    cluster.dispatch.requests.LivenessReport
cluster.model.file.ClusterFile
    cluster.model.secret_config.SecretOrConfig
cluster.model.file.FileKind
    cluster.model.secret_config.FileKind
cluster.model.web_certificate.Challenge
    cluster.model.acme_certificate.Challenge
cluster.model.web_certificate.ChallengeType
    cluster.model.acme_certificate.ChallengeType
cluster.model.web_certificate.Order
    cluster.model.acme_certificate.Order
cluster.model.web_certificate.WebCertificate
    cluster.model.acme_certificate.AcmeCertificate
cluster.node.backup.Backup
    cluster.node.storage.backup.Backup
cluster.node.state_file.MembershipRecord
    cluster.node.storage.state_file.MembershipRecord
cluster.volumes.catalogue.Use
    cluster.volumes.catalog.VolumeRef
cluster.volumes.catalogue.Volume
    cluster.volumes.catalog.Volume
cluster.volumes.catalogue._File
    cluster.volumes.catalog._File
""".split()  # noqa: SIM905 - a list would need two quoted names per line

RENAMED: dict[str, str] = dict(zip(_TABLE[::2], _TABLE[1::2], strict=True))
"""Name in the previous release -> name now.

Enums and members of message unions also need an entry without their module.
"""
