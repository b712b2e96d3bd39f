"""Manages the nodes' two TLS certificates: one for connections between nodes, and one for clients.

They have separate certificate authorities (CAs), so changing `spec.tls` never affects connections
between nodes. When a CA is replaced, the new one is trusted before any node uses it, and the old
one stays trusted until all nodes have switched.
"""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from datetime import datetime, timedelta

from context_operator.actions.applier import Applies, reconcile_owner
from context_operator.clients.kube_client import KubeClient, KubeError
from context_operator.credentials import certificates
from context_operator.credentials.certificates import BadCertificate
from context_operator.credentials.entries import Unusable, entries
from context_operator.resources import identity, names, tls
from context_operator.resources.spec import Cluster, Object
from context_operator.resources.tls import Pair

SETTLE = timedelta(minutes=3)
"""How long to wait after changing a TLS Secret until every node can be assumed to have loaded it.
Kubelet takes a little over a minute to update mounted files."""


PEERS_AGAIN = timedelta(seconds=30)
"""How often the operator checks whether the certificate for connections between nodes needs
renewal."""

CHECK_AGAIN = timedelta(minutes=10)
"""How long the operator trusts a successful check of the user's TLS certificate. It then checks
again, in case the certificate has expired."""


@dataclass(frozen=True, slots=True)
class MountedTls:
    """The TLS files that nodes mount: a certificate with its key, and the trusted CAs. `since` is
    the time of their last change (RFC 3339)."""

    pair: Pair
    trust: str
    since: str


class TlsKeeper:
    """Creates, checks and renews a cluster's TLS certificates.

    The constructor's `apply` callback creates or updates a Kubernetes object. Its `crash` callback
    is a test hook that simulates a crash between two writes.
    """

    def __init__(
        self,
        kube: KubeClient,
        now: Callable[[], str],
        apply: Applies,
        crash: Callable[[str], Awaitable[None]],
    ) -> None:
        self._kube, self._now, self._apply, self._crash = kube, now, apply, crash
        self._passed: tuple[object, datetime] | None = None
        """The user-supplied TLS certificate that last passed validation, as (what was checked,
        when). This saves checking it again on every reconcile."""
        self._peers_kept: tuple[str, datetime] | None = None
        """When the node-to-node TLS certificate was last checked for renewal, as `(cluster uid,
        time)`. Used to avoid checking on every reconcile."""

    async def reconcile_for_peers(self, cluster: Cluster) -> None:
        """Create or renew the certificate for connections between nodes. Raises `Unusable` if the
        CA is invalid, and `Foreign` if the certificate's Secret belongs to another owner."""
        name, now = cluster.metadata.name, datetime.fromisoformat(self._now())
        uid, last = cluster.metadata.uid, self._peers_kept
        if last is not None and last[0] == uid and abs(now - last[1]) < PEERS_AGAIN:
            return
        mounted = parse_tls_secret(await self._get("Secret", cluster, names.peer_tls(name)))
        pair, authority = await self._self_signed(
            cluster, names.peer_authority_key(name), [tls.pod_hosts(cluster)], mounted, now
        )
        await self._write_secret(
            cluster, names.peer_tls(name), rotate(mounted, pair, authority, now)
        )
        self._peers_kept = uid, now

    async def reconcile_for_clients(self, cluster: Cluster, *, is_in_use: bool) -> str:
        """Keep the TLS certificate that nodes present to clients up to date.

        If clients already use TLS (`is_in_use`), a switch to a new CA is delayed to give them time
        to trust it. Returns a status message during that delay, and otherwise "".

        Raises `Unusable` if no valid certificate is available, and `Foreign` if a needed Kubernetes
        object belongs to someone else.
        """
        name, now = names.tls(cluster.metadata.name), datetime.fromisoformat(self._now())
        mounted = parse_tls_secret(await self._get("Secret", cluster, name))
        pair, authority = await self._given(cluster, mounted, now, is_in_use)
        if not is_in_use and mounted is not None and mounted.pair != pair:
            mounted = None
        rotated = rotate(mounted, pair, authority, now)
        await self._write_secret(cluster, name, rotated)
        await self._apply(tls.authority(cluster, rotated.trust))
        if rotated.pair == pair:
            return ""
        return (
            "The nodes get a certificate of another authority at"
            f" {datetime.fromisoformat(rotated.since) + SETTLE:%H:%M:%S} UTC. Apps must read"
            f" ConfigMap {names.authority(cluster.metadata.name)}, or the Secret of their"
            " ContextKey, again before that."
        )

    async def _write_secret(self, cluster: Cluster, name: str, mounted: MountedTls) -> None:
        await self._apply(tls.secret(cluster, name, mounted.pair, mounted.trust, mounted.since))

    async def _given(
        self, cluster: Cluster, mounted: MountedTls | None, now: datetime, is_in_use: bool
    ) -> tuple[Pair, str]:
        """Return the nodes' TLS certificate and key for client connections, and the CA certificates
        that verify them.

        `spec.tls.mode` selects the source: the operator's own CA, cert-manager or the user's
        Secret. Raises `Unusable` if the certificate is missing or invalid.
        """
        if cluster.spec.tls.mode == "SelfSigned":
            signer = names.authority_key(cluster.metadata.name)
            return await self._self_signed(cluster, signer, tls.hosts(cluster), mounted, now)
        name = await self._secret_with_certificate(cluster)
        found = await self._get("Secret", cluster, name)
        if found is None:
            waits = (
                "cert-manager has not created it yet"
                if cluster.spec.tls.mode == "CertManager"
                else "create it, or choose another spec.tls.mode"
            )
            raise Unusable(f"Secret {name} with the nodes' certificate does not exist: {waits}.")
        held = entries(found)
        pair, authority = (
            Pair(held.get("tls.crt", ""), held.get("tls.key", "")),
            held.get("ca.crt", ""),
        )
        checked = pair, authority, tls.hosts_needed(cluster)
        try:
            passed, at = self._passed or (None, now)
            if passed != checked or now >= at + CHECK_AGAIN:
                certificates.check(*checked, now)
                self._passed = checked, now
        except BadCertificate as problem:
            self._passed = None
            stays = " The previous one stays in use." if mounted is not None and is_in_use else ""
            raise Unusable(
                f"The certificate in Secret {name} cannot be used: {problem}{stays}"
            ) from problem
        return pair, certificates.join(authority)

    async def _self_signed(
        self,
        cluster: Cluster,
        name: str,
        hosts: list[str],
        mounted: MountedTls | None,
        now: datetime,
    ) -> tuple[Pair, str]:
        """Return a TLS certificate for `hosts`, together with the certificate of the operator's own
        CA that signed it. Both are created or renewed as needed. The CA is stored in the Secret
        `name`."""
        found = await self._get("Secret", cluster, name)
        if found is None:
            made = certificates.make_authority(name, now)
            await self._kube.create(tls.authority_key(cluster, name, made))
            await self._crash("authority")
            found = await self._get("Secret", cluster, name)
        elif names.is_ours(found, cluster.metadata.name):
            await reconcile_owner(self._kube, cluster, found, is_owned=identity.is_owned(cluster))
        held = entries(found)
        stored = Pair(held.get("ca.crt", ""), held.get("ca.key", ""))
        try:
            authority = certificates.renew_authority(stored, now)
            if authority != stored:
                body = {"stringData": {"ca.crt": authority.certificate}}
                await self._kube.patch("Secret", cluster.metadata.namespace, name, body)
            trust = certificates.join(authority.certificate)
            if mounted is not None and certificates.is_good(mounted.pair, trust, hosts, now):
                return mounted.pair, trust
            return certificates.issue(authority, hosts, now), trust
        except (ValueError, TypeError) as problem:
            raise Unusable(
                f"Secret {name} contains no valid authority ({problem}); delete it, and the"
                " operator creates a new one."
            ) from problem

    async def _secret_with_certificate(self, cluster: Cluster) -> str:
        desired = cluster.spec.tls
        if desired.mode == "Secret" and desired.secret_ref is not None:
            return desired.secret_ref.name
        try:
            await self._apply(tls.certificate(cluster))
        except KubeError as problem:
            if problem.status != 404:
                raise
            raise Unusable(
                "spec.tls.mode is CertManager, but cert-manager is not installed; install it, or"
                " choose SelfSigned."
            ) from None
        return names.issued(cluster.metadata.name)

    async def _get(self, kind: str, cluster: Cluster, name: str) -> Object | None:
        return await self._kube.get(kind, cluster.metadata.namespace, name)


def rotate(mounted: MountedTls | None, pair: Pair, authority: str, now: datetime) -> MountedTls:
    """Take one step of a certificate rotation, and return the TLS files to give the nodes.

    `mounted` is what they have now. The goal is the certificate `pair`, signed by the CA
    `authority`.

    A change of CA takes three steps, so that no connection breaks: trust both CAs, use the new
    certificate, and drop the old CA. A renewal by the same CA takes one step.
    """
    at = f"{now:%Y-%m-%dT%H:%M:%SZ}"
    if mounted is None:
        return MountedTls(pair, authority, at)
    wanted, trusted = set(certificates.blocks(authority)), set(certificates.blocks(mounted.trust))
    is_settled = now >= datetime.fromisoformat(mounted.since) + SETTLE
    if not wanted <= trusted:
        return MountedTls(mounted.pair, certificates.join(mounted.trust, authority), at)
    if mounted.pair != pair:
        return MountedTls(pair, mounted.trust, at) if is_settled or trusted == wanted else mounted
    return MountedTls(pair, authority, at) if trusted != wanted and is_settled else mounted


def parse_tls_secret(secret: Object | None) -> MountedTls | None:
    """Parse the TLS Secret that pods mount. Returns None if it is missing or incomplete."""
    if secret is None:
        return None
    held = entries(secret)
    since = (secret["metadata"].get("annotations") or {}).get(names.SINCE, "")
    try:
        datetime.fromisoformat(since)
    except ValueError:
        since = "1970-01-01T00:00:00Z"
    mounted = MountedTls(
        Pair(held.get("tls.crt", ""), held.get("tls.key", "")), held.get("ca.crt", ""), since
    )
    return mounted if mounted.trust and mounted.pair.certificate and mounted.pair.key else None
