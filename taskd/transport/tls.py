"""Cluster keys and TLS for the peer port: one cluster secret, two CAs, and self-issued node certificates.

    cluster secret ─HKDF─▶ scheduler CA
                   ─HKDF─▶ worker secret ─HKDF─▶ worker CA

A worker machine holds the worker secret and the scheduler CA's certificate. It can authenticate as a worker and verify
schedulers, but it cannot sign a scheduler certificate. Ed25519 is deterministic and serial numbers and dates are fixed,
so all nodes derive identical CA certificates.
"""

import base64
import hashlib
import os
import secrets
import ssl
from datetime import UTC, datetime, timedelta
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.kdf.hkdf import HKDF
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from taskd.errors import ConfigError, Refused
from taskd.protocol.messages import NodeInfo, Role
from taskd.util.system import linux
from taskd.util.system.private_files import save_private

SECRET_BYTES = 32
_SCHEDULER_PREFIX = "taskd-scheduler-key-v1:"
_WORKER_PREFIX = "taskd-worker-key-v1:"
_AUTHORITY_NOT_BEFORE = datetime(2020, 1, 1, tzinfo=UTC)
_AUTHORITY_NOT_AFTER = datetime(2120, 1, 1, tzinfo=UTC)
# Each node issues itself a new certificate at startup. Machines without a battery-backed clock may be years behind.
_LEAF_DAYS = 3650
# Anyone with a cluster key can sign malformed certificates that OpenSSL still accepts.
_CERTIFICATE_ERRORS = (
    x509.ExtensionNotFound,
    x509.DuplicateExtension,
    x509.UnsupportedGeneralNameType,
    x509.InvalidVersion,
)


def _derive_secret(secret: bytes, purpose: bytes) -> bytes:
    return HKDF(hashes.SHA256(), SECRET_BYTES, b"taskd/v1", purpose).derive(secret)


class Authority:
    """One of a cluster's two certificate authorities, including its private key."""

    def __init__(self, seed: bytes, role: Role) -> None:
        """Derive the key and self-signed certificate of the CA for `role` from `seed`.

        The serial number and dates are fixed, so all nodes with the same seed derive an identical certificate.
        """
        self.key = Ed25519PrivateKey.from_private_bytes(seed)
        subject = _authority_name(role)
        self.certificate = (
            x509.CertificateBuilder()
            .subject_name(subject)
            .issuer_name(subject)
            .public_key(self.key.public_key())
            .serial_number(1)
            .not_valid_before(_AUTHORITY_NOT_BEFORE)
            .not_valid_after(_AUTHORITY_NOT_AFTER)
            .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
            .add_extension(_key_usage(signs_certificates=True), critical=True)
            .add_extension(x509.SubjectKeyIdentifier.from_public_key(self.key.public_key()), critical=False)
            .sign(self.key, None)
        )

    def issue(self, uri: str) -> bytes:
        """Return a new private key and certificate for `uri` as PEM. Raises ConfigError if the clock is far behind."""
        key = Ed25519PrivateKey.generate()
        now = datetime.now(UTC)
        if now < _AUTHORITY_NOT_BEFORE:
            raise ConfigError(
                f"the system date is {now:%Y-%m-%d}, but certificates are not valid before "
                f"{_AUTHORITY_NOT_BEFORE.year}. "
                "Set the clock: sudo timedatectl set-ntp true"
            )
        certificate = (
            x509.CertificateBuilder()
            .subject_name(x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "taskd node")]))
            .issuer_name(self.certificate.subject)
            .public_key(key.public_key())
            .serial_number(x509.random_serial_number())
            .not_valid_before(max(_AUTHORITY_NOT_BEFORE, now - timedelta(days=_LEAF_DAYS)))
            .not_valid_after(now + timedelta(days=_LEAF_DAYS))
            .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
            .add_extension(_key_usage(signs_certificates=False), critical=True)
            .add_extension(
                x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]),
                critical=False,
            )
            .add_extension(x509.SubjectAlternativeName([x509.UniformResourceIdentifier(uri)]), critical=False)
            .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(self.key.public_key()), critical=False)
            .sign(self.key, None)
        )
        private = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
        return private + certificate.public_bytes(Encoding.PEM)


def _authority_name(role: Role) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, f"taskd {role} authority")])


def _key_usage(signs_certificates: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not signs_certificates,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        key_cert_sign=signs_certificates,
        crl_sign=signs_certificates,
        encipher_only=False,
        decipher_only=False,
    )


class WorkerKey:
    """A worker machine's key: the worker secret and the scheduler CA's certificate (DER)."""

    def __init__(self, secret: bytes, scheduler_certificate: bytes) -> None:
        self.secret = secret
        self.scheduler_certificate = scheduler_certificate

    @property
    def fingerprint(self) -> str:
        """The cluster's public identifier: 16 hex digits."""
        return hashlib.sha256(self.scheduler_certificate).hexdigest()[:16]

    @property
    def text(self) -> str:
        """The serialized key. Keep it secret."""
        return _WORKER_PREFIX + encode_base64(self.secret + self.scheduler_certificate)


class SchedulerKey:
    """The cluster secret, which lets a machine act as a scheduler or a worker."""

    def __init__(self, secret: bytes) -> None:
        self.secret = secret

    @classmethod
    def generate(cls) -> SchedulerKey:
        return cls(secrets.token_bytes(SECRET_BYTES))

    @property
    def authority(self) -> Authority:
        """The CA that signs scheduler certificates."""
        return Authority(_derive_secret(self.secret, b"scheduler authority"), "scheduler")

    @property
    def worker_key(self) -> WorkerKey:
        """The derived key for worker-only machines."""
        certificate = self.authority.certificate.public_bytes(Encoding.DER)
        return WorkerKey(_derive_secret(self.secret, b"worker secret"), certificate)

    @property
    def signing_secret(self) -> bytes:
        """The secret that schedulers use to sign terms and attempts and to derive some task IDs.

        Workers do not have it. See scheduler/signing.py.
        """
        return _derive_secret(self.secret, b"term seal")

    @property
    def fingerprint(self) -> str:
        """The cluster's public identifier: 16 hex digits."""
        return self.worker_key.fingerprint

    @property
    def text(self) -> str:
        """The serialized key. Keep it secret."""
        return _SCHEDULER_PREFIX + encode_base64(self.secret)

    def save(self, path: Path, force: bool = False) -> None:
        """Write the key file. Raises ConfigError if it holds a different key, unless `force` is set."""
        save_private(path, self.text, force)


Key = SchedulerKey | WorkerKey


def parse_key(text: str) -> Key:
    """Parse a key. Raises ConfigError."""
    text = text.strip()
    try:
        if text.startswith(_SCHEDULER_PREFIX):
            raw = decode_base64(text.removeprefix(_SCHEDULER_PREFIX))
            if len(raw) == SECRET_BYTES:
                _check_secret(raw)
                return SchedulerKey(raw)
        elif text.startswith(_WORKER_PREFIX):
            raw = decode_base64(text.removeprefix(_WORKER_PREFIX))
            x509.load_der_x509_certificate(raw[SECRET_BYTES:])
            _check_secret(raw[:SECRET_BYTES])
            return WorkerKey(raw[:SECRET_BYTES], raw[SECRET_BYTES:])
    except ValueError:
        pass
    if text.startswith((_SCHEDULER_PREFIX, _WORKER_PREFIX)):
        raise ConfigError("the cluster key is truncated or corrupt: copy the whole key as a single line")
    raise ConfigError(
        f"this is not a cluster key: expected a single line that starts with {_SCHEDULER_PREFIX} or {_WORKER_PREFIX}"
    )


def _check_secret(secret: bytes) -> None:
    if not any(secret):
        raise ConfigError("the cluster key is all zeros, which is insecure: generate a new one")


def encode_base64(raw: bytes) -> str:
    """Encode bytes as unpadded URL-safe base64."""
    return base64.urlsafe_b64encode(raw).rstrip(b"=").decode()


def decode_base64(text: str) -> bytes:
    """Decode unpadded URL-safe base64. Raises ValueError."""
    return base64.urlsafe_b64decode(text + "=" * (-len(text) % 4))


class Credentials:
    """A node's certificate and TLS contexts, valid for the lifetime of the process."""

    def __init__(self, key: Key, node: NodeInfo) -> None:
        """Issue this node's certificate, and build a client context and, for a scheduler, a server context."""
        self.fingerprint = key.fingerprint
        is_scheduler = isinstance(key, SchedulerKey)
        roles = ",".join(node.roles)
        uri = f"taskd://{self.fingerprint}/{roles}/{node.node_id}"
        if "scheduler" in node.roles and not is_scheduler:
            raise ConfigError("a scheduler needs the cluster's scheduler key, but this is a worker key")
        worker_key = key.worker_key if isinstance(key, SchedulerKey) else key
        worker_authority = Authority(_derive_secret(worker_key.secret, b"worker authority"), "worker")
        trusted = worker_key.scheduler_certificate
        # A worker that holds the scheduler key proves it with its certificate, and is then trusted like a scheduler to
        # identify users.
        pem = (key.authority if isinstance(key, SchedulerKey) else worker_authority).issue(uri)
        if "scheduler" in node.roles:
            # Workers never listen, and schedulers connect only to schedulers. So worker certificates are valid only on
            # incoming connections.
            self.server: ssl.SSLContext | None = _create_context(
                ssl.PROTOCOL_TLS_SERVER, pem, [trusted, worker_authority.certificate.public_bytes(Encoding.DER)]
            )
        else:
            self.server = None
        self.client = _create_context(ssl.PROTOCOL_TLS_CLIENT, pem, [trusted])

    def identify(self, peer_certificate: bytes | None) -> tuple[int, tuple[Role, ...], Role]:
        """Return a peer's node ID, roles and key type from its DER certificate, which OpenSSL has already verified.

        The issuer name is trustworthy because OpenSSL built the chain from that name and verified it with that CA's
        key. Raises Refused.
        """
        if peer_certificate is None:
            raise Refused("presents no certificate")
        try:
            certificate = x509.load_der_x509_certificate(peer_certificate)
            names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
            (uri,) = names.get_values_for_type(x509.UniformResourceIdentifier)
            scheme, fingerprint, roles_text, id_text = uri.replace("://", "/").split("/")
            roles = tuple(roles_text.split(","))
            node_id = int(id_text)
        except (ValueError, *_CERTIFICATE_ERRORS):
            raise Refused("presents a certificate that does not identify a node") from None
        if scheme != "taskd" or fingerprint != self.fingerprint:
            raise Refused("presents a certificate from another cluster")
        if not roles or not set(roles) <= {"scheduler", "worker"}:
            raise Refused("presents a certificate with unknown roles")
        key_role: Role = "scheduler" if certificate.issuer == _authority_name("scheduler") else "worker"
        if key_role == "worker" and roles != ("worker",):
            raise Refused("poses as a scheduler with a worker's key")
        return node_id, roles, key_role  # type: ignore[return-value]  # checked above


def _create_context(protocol: int, pem: bytes, authorities: list[bytes]) -> ssl.SSLContext:
    """Build a context for mutual TLS 1.3 that presents the certificate in `pem` and trusts only `authorities`."""
    context = ssl.SSLContext(protocol)
    context.minimum_version = context.maximum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False  # Nodes are identified by the ID in their certificate, not by address.
    context.verify_mode = ssl.CERT_REQUIRED
    context.verify_flags |= ssl.VERIFY_X509_STRICT
    for authority in authorities:
        context.load_verify_locations(cadata=authority)
    # load_cert_chain only accepts a path. A memfd keeps the private key off the disk.
    descriptor = linux.memfd_create("certificate")
    try:
        os.write(descriptor, pem)
        context.load_cert_chain(f"/proc/self/fd/{descriptor}")
    finally:
        os.close(descriptor)
    if protocol == ssl.PROTOCOL_TLS_SERVER:
        context.num_tickets = 0  # Connections last for days, so resuming sessions saves nothing.
    return context
