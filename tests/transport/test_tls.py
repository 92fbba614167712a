"""Keys, key files, and the identities that certificates prove."""

import os
import stat
import threading
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509.oid import NameOID

from taskd.errors import ConfigError, Refused
from taskd.protocol.messages import NodeInfo
from taskd.transport.keyring import Keys, load_keys
from taskd.transport.tls import Authority, Credentials, Key, SchedulerKey, WorkerKey, _derive_secret, parse_key

KEY = SchedulerKey(bytes(range(32)))
SCHEDULER = NodeInfo(1, "head", ("scheduler",), b"s" * 16, 1, "1.0")
WORKER = NodeInfo(2, "hand", ("worker",), b"w" * 16, 2, "1.0")
BOTH = NodeInfo(3, "both", ("scheduler", "worker"), b"b" * 16, 3, "1.0")


def worker_authority(key: WorkerKey) -> Authority:
    """Return the certificate authority that any holder of a worker key can derive."""
    return Authority(_derive_secret(key.secret, b"worker authority"), "worker")


def der(pem: bytes) -> bytes:
    return x509.load_pem_x509_certificate(pem[pem.index(b"-----BEGIN CERT") :]).public_bytes(Encoding.DER)


# -- Key serialization -------------------------------------------------------------------------------------------------


def test_key_text_round_trips() -> None:
    key = parse_key(f"  {KEY.text}\n")
    assert isinstance(key, SchedulerKey)
    assert key.secret == KEY.secret
    worker_key = parse_key(KEY.worker_key.text)
    assert isinstance(worker_key, WorkerKey)
    assert worker_key.secret == KEY.worker_key.secret
    assert worker_key.scheduler_certificate == KEY.worker_key.scheduler_certificate
    assert worker_key.fingerprint == KEY.fingerprint == key.fingerprint
    assert "\n" not in worker_key.text


def test_generated_keys_are_independent() -> None:
    other = SchedulerKey.generate()
    assert other.fingerprint != KEY.fingerprint
    assert other.worker_key.secret != KEY.worker_key.secret


def test_worker_key_does_not_contain_scheduler_secret() -> None:
    assert KEY.secret not in KEY.worker_key.secret + KEY.worker_key.scheduler_certificate
    assert _derive_secret(KEY.secret, b"scheduler authority") not in KEY.worker_key.secret


@pytest.mark.parametrize(
    "text",
    [
        "",
        "hello",
        KEY.text[:-1],
        KEY.text + "AAAA",
        KEY.text.replace("v1", "v2"),
        "taskd-scheduler-key-v1:",
        "taskd-scheduler-key-v1:ü",
        "taskd-worker-key-v1:",
        KEY.worker_key.text[:60],
        KEY.worker_key.text.replace("worker", "scheduler"),
        KEY.text.replace("scheduler", "worker"),
    ],
)
def test_invalid_key_is_rejected_without_echoing_it(text: str) -> None:
    with pytest.raises(ConfigError, match="is truncated" if "-key-v1:" in text else "not a cluster key") as caught:
        parse_key(text)
    secret = text.partition(":")[2]
    assert not secret or secret not in caught.value.message


def test_certificate_authority_is_derived_deterministically_from_cluster_key() -> None:
    again = SchedulerKey(KEY.secret)
    assert KEY.worker_key.scheduler_certificate == again.worker_key.scheduler_certificate
    first, second = worker_authority(KEY.worker_key), worker_authority(again.worker_key)
    assert first.certificate.public_bytes(Encoding.DER) == second.certificate.public_bytes(Encoding.DER)
    # Never change this: a different key derivation would split every existing cluster.
    assert KEY.fingerprint == "eaed92f3a79fa9bd"


# -- Key files ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("key", [KEY, KEY.worker_key], ids=["scheduler", "worker"])
def test_key_file_is_private_and_round_trips(tmp_path: Path, key: SchedulerKey | WorkerKey) -> None:
    path = tmp_path / "etc" / "cluster.key"
    before = os.umask(0)
    try:
        Keys(key).save(path)
    finally:
        os.umask(before)
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    loaded = load_keys(path)
    assert loaded is not None
    assert loaded.text == key.text
    assert list(path.parent.iterdir()) == [path]


def test_missing_key_file_loads_as_none(tmp_path: Path) -> None:
    assert load_keys(tmp_path / "cluster.key") is None


@pytest.mark.parametrize("mode", [0o640, 0o604, 0o620, 0o666])
def test_key_file_accessible_to_others_is_rejected(tmp_path: Path, mode: int) -> None:
    path = tmp_path / "cluster.key"
    KEY.save(path)
    path.chmod(mode)
    with pytest.raises(ConfigError, match="chmod 600"):
        load_keys(path)


def test_invalid_key_file_error_includes_path(tmp_path: Path) -> None:
    path = tmp_path / "cluster.key"
    path.write_bytes(b"\xff\xfe")
    path.chmod(0o600)
    with pytest.raises(ConfigError, match=r"cluster\.key"):
        load_keys(path)
    path.write_text("nothing")
    with pytest.raises(ConfigError, match=r"cluster\.key: this is not a cluster key"):
        load_keys(path)


def test_key_file_holding_different_key_is_overwritten_only_with_force(tmp_path: Path) -> None:
    path = tmp_path / "cluster.key"
    KEY.save(path)
    KEY.save(path)  # Saving the same key is idempotent.
    other = SchedulerKey.generate()
    with pytest.raises(ConfigError, match="already holds another key"):
        other.save(path)
    assert path.read_text().strip() == KEY.text
    other.save(path, force=True)
    assert path.read_text().strip() == other.text
    assert list(tmp_path.iterdir()) == [path]


def test_unwritable_key_path_is_reported(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(ConfigError, match="cannot be written"):
        KEY.save(tmp_path / "file" / "cluster.key")


def test_concurrent_key_creation_has_one_winner(tmp_path: Path) -> None:
    path = tmp_path / "cluster.key"
    keys = [SchedulerKey.generate() for _ in range(8)]
    barrier = threading.Barrier(len(keys))
    winners: list[SchedulerKey] = []

    def try_save(key: SchedulerKey) -> None:
        barrier.wait()
        try:
            key.save(path)
        except ConfigError:
            return
        winners.append(key)

    threads = [threading.Thread(target=try_save, args=(key,)) for key in keys]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    (winner,) = winners
    loaded = load_keys(path)
    assert loaded is not None
    assert loaded.text == winner.text
    assert list(tmp_path.iterdir()) == [path]


# -- Certificate identity ----------------------------------------------------------------------------------------------


@pytest.mark.parametrize("node", [SCHEDULER, BOTH], ids=["scheduler", "both"])
def test_scheduler_role_requires_scheduler_key(node: NodeInfo) -> None:
    with pytest.raises(ConfigError, match="needs the cluster's scheduler key"):
        Credentials(KEY.worker_key, node)


@pytest.mark.parametrize("key", [KEY, KEY.worker_key], ids=["scheduler key", "worker key"])
def test_worker_credentials_have_no_tls_server_context(key: SchedulerKey | WorkerKey) -> None:
    assert Credentials(key, WORKER).server is None


@pytest.mark.parametrize("roles", [("scheduler",), ("worker",), ("scheduler", "worker")], ids=",".join)
def test_certificate_identifies_node_id_and_roles(roles: tuple[str, ...]) -> None:
    authority = KEY.authority if "scheduler" in roles else worker_authority(KEY.worker_key)
    certificate = authority.issue(f"taskd://{KEY.fingerprint}/{','.join(roles)}/42")
    assert Credentials(KEY, SCHEDULER).identify(der(certificate)) == (42, roles, roles[0])


@pytest.mark.parametrize(
    ("uri", "complaint"),
    [
        ("taskd://{fingerprint}/scheduler/2", "poses as a scheduler"),
        ("taskd://{fingerprint}/worker,scheduler/2", "poses as a scheduler"),
        ("taskd://{fingerprint}/worker,worker/2", "poses as a scheduler"),
        ("taskd://{fingerprint}/king/2", "unknown roles"),
        ("taskd://{fingerprint}//2", "unknown roles"),
        ("taskd://0123456789abcdef/worker/2", "another cluster"),
        ("https://{fingerprint}/worker/2", "another cluster"),
        ("taskd://{fingerprint}/worker/two", "does not identify a node"),
        ("taskd://{fingerprint}/worker", "does not identify a node"),
        ("taskd://{fingerprint}/worker/2/3", "does not identify a node"),
    ],
)
def test_certificates_forged_with_worker_key_are_rejected(uri: str, complaint: str) -> None:
    certificate = worker_authority(KEY.worker_key).issue(uri.format(fingerprint=KEY.fingerprint))
    with pytest.raises(Refused, match=complaint):
        Credentials(KEY, SCHEDULER).identify(der(certificate))


def forged(extensions: list[x509.ExtensionType]) -> bytes:
    """Return a certificate with arbitrary extensions, signed by the worker authority."""
    authority = worker_authority(KEY.worker_key)
    now = datetime.now(UTC)
    builder = (
        x509.CertificateBuilder()
        .subject_name(x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "node")]))
        .issuer_name(authority.certificate.subject)
        .public_key(Ed25519PrivateKey.generate().public_key())
        .serial_number(1)
        .not_valid_before(now)
        .not_valid_after(now + timedelta(days=1))
    )
    for extension in extensions:
        builder = builder.add_extension(extension, critical=False)
    return builder.sign(authority.key, None).public_bytes(Encoding.DER)


WORKER_URI = x509.UniformResourceIdentifier(f"taskd://{KEY.fingerprint}/worker/2")


@pytest.mark.parametrize(
    "extensions",
    [
        [],
        [x509.SubjectAlternativeName([x509.DNSName("worker")])],
        [x509.SubjectAlternativeName([WORKER_URI, WORKER_URI])],
        [x509.UnrecognizedExtension(x509.SubjectAlternativeName.oid, b"\x00garbage")],
        [x509.UnrecognizedExtension(x509.SubjectAlternativeName.oid, b"\x30\x05\xa3\x03\x01\x02\x03")],
    ],
    ids=["no extensions", "no URI", "two URIs", "garbage", "unsupported name type"],
)
def test_certificates_with_malformed_names_are_rejected(extensions: list[x509.ExtensionType]) -> None:
    with pytest.raises(Refused, match="does not identify a node"):
        Credentials(KEY, SCHEDULER).identify(forged(extensions))


@pytest.mark.parametrize("key", [SchedulerKey(bytes(32)), WorkerKey(bytes(32), KEY.worker_key.scheduler_certificate)])
def test_all_zero_key_is_rejected(key: Key) -> None:
    """Such a key comes from a disk image or a broken generator, and is trivial to guess."""
    with pytest.raises(ConfigError, match="all zeros"):
        parse_key(key.text)


def test_missing_or_garbage_certificate_is_rejected() -> None:
    with pytest.raises(Refused, match="no certificate"):
        Credentials(KEY, SCHEDULER).identify(None)
    with pytest.raises(Refused, match="does not identify a node"):
        Credentials(KEY, SCHEDULER).identify(b"garbage")
