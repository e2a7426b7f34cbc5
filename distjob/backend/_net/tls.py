"""Find out why a TLS connection has failed, and whether a retry can help.

A failure is permanent only if the error names a wrong setting, file or certificate. A handshake
that is cut or fails for an unknown reason may be an outage behind a proxy.
"""

from __future__ import annotations

import re
import ssl
from collections.abc import Callable
from typing import NamedTuple

from distjob.backend.connection import StoreError

ALERT = b"\x15\x03"
"""The start of a TLS alert record, with which a TLS port may answer plain text."""


class Cause(NamedTuple):
    """A reason why a server cannot be used."""

    text: str
    advice: str
    permanent: bool = False
    """Whether an operator must change something. Otherwise the failure may pass."""

    def fault(self, where: str, why: object = None) -> StoreError:
        """Return the fault for the servers that ``where`` names."""
        return StoreError(f"{where}: {self.text}", self.advice, permanent=self.permanent, why=why)


_UNTRUSTED = "the server's certificate is not trusted ({detail})"
_CAUSES = {
    # A clock that has not been set yet, as after a boot, causes the first of these.
    "not yet valid": Cause(_UNTRUSTED, "wait until it is valid, or correct this host's clock"),
    "verify failed: certificate has expired": Cause(
        _UNTRUSTED, "renew the certificate, or correct this host's clock", permanent=True
    ),
    "(Hostname|IP address) mismatch": Cause(
        _UNTRUSTED, "use a name from the certificate in {names}", permanent=True
    ),
    "CERTIFICATE_VERIFY_FAILED": Cause(
        _UNTRUSTED, "set {section}.ca_file to the CA that signed it", permanent=True
    ),
    r"ALERT_(\w*CERTIFICATE|UNKNOWN_CA|DECRYPT_ERROR|ACCESS_DENIED)": Cause(
        "the server requires a valid client certificate ({detail})",
        "set {section}.cert_file and {section}.key_file to one that the server's CA has signed",
        permanent=True,
    ),
    # Only the etcd client asks for a protocol.
    "(?i)no.application.protocol": Cause(
        "the server does not offer HTTP/2 (ALPN h2)",
        "turn on HTTP/2 in the proxy, which must forward gRPC",
        permanent=True,
    ),
    # A proxy sends this alert until it has a route for the name.
    "UNRECOGNIZED_NAME": Cause(
        "the server does not know this name ({detail})",
        "check {names}, and that the proxy has a route for it",
    ),
    "HANDSHAKE_FAILURE|PROTOCOL_VERSION|UNSUPPORTED_PROTOCOL|INSUFFICIENT_SECURITY|NO_CIPHERS|"
    "No cipher": Cause(
        "the TLS handshake failed ({detail})",
        "if the server requires a client certificate, set {section}.cert_file; otherwise check its"
        " TLS versions and cipher suites",
        permanent=True,
    ),
    r"PEM|\[X509|KEY_VALUES_MISMATCH": Cause(
        "a TLS file is invalid ({detail})",
        "check {section}.ca_file, {section}.cert_file and {section}.key_file",
        permanent=True,
    ),
}
"""The causes, by a pattern for the text of an `ssl.SSLError`. The first match counts."""
_UNKNOWN = Cause("TLS has failed ({detail})", "check the log of the server, or of its proxy")
_PLAIN_REPLY = "WRONG_VERSION_NUMBER|RECORD_LAYER_FAILURE|PACKET_LENGTH_TOO_LONG"


class TlsDiagnosis(NamedTuple):
    """Explains TLS errors in terms of one backend's settings."""

    section: str
    names: str
    """The settings that hold the name which the server's certificate must have."""
    turn_on: str
    """The advice for a server that uses TLS although the settings do not."""
    turn_off: str
    """The advice for the opposite case."""

    def mismatch(self, *, server_uses_tls: bool) -> Cause:
        """Return the cause for a connection of which only one side uses TLS."""
        if server_uses_tls:
            return Cause("the server uses TLS", self.turn_on, permanent=True)
        return Cause("the server does not use TLS", self.turn_off, permanent=True)

    def explain(self, error: BaseException | None) -> Cause | None:
        """Return the cause of ``error``; None if it is no TLS error, or the peer only closed."""
        if not isinstance(error, ssl.SSLError):
            return None
        text, reason = str(error), getattr(error, "reason", None) or ""
        if re.search(_PLAIN_REPLY, text):
            return self.mismatch(server_uses_tls=False)
        cause = next((c for pattern, c in _CAUSES.items() if re.search(pattern, text)), _UNKNOWN)
        if cause is _UNKNOWN and (not reason or "EOF" in reason):
            return None
        detail = getattr(error, "verify_message", "").rstrip(".") or reason or text
        advice = cause.advice.format(section=self.section, names=self.names)
        return Cause(cause.text.format(detail=detail), advice, cause.permanent)


def speaks_tls(handshake: Callable[[ssl.SSLContext], object]) -> bool:
    """Return whether a server answers ``handshake``, whose context trusts no CA, with TLS."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    try:
        handshake(context)
    except OSError as error:
        return isinstance(error, ssl.SSLCertVerificationError) or "_ALERT_" in str(error)
    # No handshake can succeed without a CA. `wrap_socket` skips it if the peer has reset the
    # connection already, as a full server does.
    return False
