"""The cluster itself: settings, trust and address space (pure)."""

from __future__ import annotations

import hmac
from dataclasses import dataclass, field

from cluster.model.ids import ClusterId
from cluster.model.meta import Meta
from cluster.model.user import User
from dataplane.addressing import GATEWAY_POOL

HEARTBEAT_PERIOD_S = 5.0
"""Swarm's default (swarmkit manager/dispatcher)."""
REPLACEMENT_DELAY_S = 30.0
TASK_HISTORY_LIMIT = 5
"""Ended tasks kept per slot (Swarm's default)."""
NODE_CERTIFICATE_VALIDITY_S = 90 * 24 * 3600.0
RENEWAL_GRACE_S = 365 * 24 * 3600.0
"""A cluster that was off for a year comes back by itself."""
DEFAULT_ADDRESS_POOL = ("10.0.0.0/8",)
DEFAULT_SUBNET_SIZE = 24
BACKUP_KEY_BYTES = 32
LETS_ENCRYPT = "https://acme-v02.api.letsencrypt.org/directory"
ENCRYPTED_PATH_PORT = 7947
"""Beside gossip's, which is open between the nodes anyway; people's own WireGuard has 51820."""


@dataclass(frozen=True, slots=True)
class AllocationKey:
    """An Ed25519 key pair that the managers sign allocations with, raw."""

    public: bytes
    secret: bytes = field(repr=False)
    """Only managers hold it."""


@dataclass(frozen=True, slots=True)
class JoinTokens:
    """The current join token of each role."""

    worker: str = field(repr=False)
    manager: str = field(repr=False)


@dataclass(frozen=True, slots=True)
class Acme:
    """Who issues certificates for names on the web (RFC 8555)."""

    directory: str = ""
    """URL of the authority's directory; empty: nobody is asked."""
    mail: str = ""
    """Where the authority may write to; empty: nowhere."""
    is_agreed: bool = False
    """The user agrees to the authority's terms of service."""
    ca_certificate: str = ""
    """PEM: who vouches for the directory itself; empty: whom this machine trusts."""

    @property
    def is_usable(self) -> bool:
        """Return whether certificates can be ordered."""
        return bool(self.directory) and self.is_agreed


@dataclass(frozen=True, slots=True)
class ClusterSpec:
    """What the user wished for the cluster."""

    labels: dict[str, str] = field(default_factory=dict[str, str])
    task_history_limit: int = TASK_HISTORY_LIMIT
    heartbeat_period_s: float = HEARTBEAT_PERIOD_S
    node_certificate_validity_s: float = NODE_CERTIFICATE_VALIDITY_S
    acme: Acme = Acme()
    autolock: bool = False
    docker: str = "{}"
    """The spec as the client sent it, JSON, so that it reads back what it wrote."""
    renewal_grace_s: float = RENEWAL_GRACE_S
    """How long after its end the certificate of a member can still be renewed."""
    tls_constraints: tuple[str, ...] = ()
    """Placement constraints that a node must meet to receive the sites' private keys."""
    replacement_delay_s: float = REPLACEMENT_DELAY_S
    """Time from a DOWN node's first missed heartbeat until its tasks are replaced."""


@dataclass(frozen=True, slots=True)
class RootCa:
    """A root certificate and its key, PEM."""

    certificate: bytes
    key: bytes = field(repr=False)
    """PKCS#8, not encrypted."""


@dataclass(frozen=True, slots=True)
class NextCa:
    """The root that is to replace the cluster's."""

    root: RootCa
    is_signing: bool = False
    """All nodes trust it, so it signs their certificates; before that, the old one does."""


@dataclass(frozen=True, slots=True)
class Cluster:
    """The one cluster object of a replicated state."""

    id: ClusterId
    spec: ClusterSpec
    ca_certificate: bytes
    """PEM."""
    ca_key: bytes = field(repr=False)
    """PEM, PKCS#8. Only managers hold it; the Raft log is encrypted at rest."""
    join_tokens: JoinTokens
    allocation_keys: tuple[AllocationKey, ...] = ()
    """The first signs, all are accepted; none: in a cluster of an older version."""
    address_pool: tuple[str, ...] = DEFAULT_ADDRESS_POOL
    """Networks that subnets are carved from."""
    subnet_size: int = DEFAULT_SUBNET_SIZE
    gateway_pool: str = str(GATEWAY_POOL)
    """CIDR, a /12 that each node has its gateway subnet from (see `dataplane.addressing`)."""
    data_path_port: int = 4789
    encrypted_path_port: int = ENCRYPTED_PATH_PORT
    """UDP port of the nodes' encrypted tunnels."""
    encrypts_networks: bool = False
    """Every network is encrypted, whether its request says so or not."""
    next_ca: NextCa | None = None
    """None: the root is not being replaced."""
    unlock_key: bytes = field(default=b"", repr=False)
    """What opens the managers' own keys after a restart, 32 bytes; empty: nothing is locked."""
    acme_key: bytes = field(default=b"", repr=False)
    """PEM: private key of the accounts at ACME authorities; empty: none was needed yet."""
    past_validity_s: float = 0.0
    """The longest that certificates of earlier specs were valid, seconds; 0: there was no other."""
    users: tuple[User, ...] = ()
    user_ca: RootCa | None = None
    """Signs for the API's TCP port, and nothing else; None: there are no users."""
    meta: Meta = Meta()
    backup_key: bytes = field(default=b"", repr=False)
    """Encrypts backups. Empty in clusters created by 0.1.0: use `effective_backup_key`."""

    @property
    def effective_backup_key(self) -> bytes:
        """The 32-byte key that encrypts backups.

        A cluster without a stored key derives it from the CA key, as 0.1.0 did, so that saved keys
        remain valid. CA rotation stores the derived key before it replaces the CA key.
        """
        return self.backup_key or hmac.digest(self.ca_key, b"hivewire backup", "sha256")

    @property
    def trusted_roots(self) -> bytes:
        """The roots (PEM) that all nodes are to trust now."""
        return self.ca_certificate + (self.next_ca.root.certificate if self.next_ca else b"")

    @property
    def signer(self) -> RootCa:
        """The root that signs certificates now."""
        if self.next_ca is not None and self.next_ca.is_signing:
            return self.next_ca.root
        return RootCa(self.ca_certificate, self.ca_key)
