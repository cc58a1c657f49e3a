"""The chart as GitOps tools use it, its generated Secrets, and the manual's procedure for growing volumes."""

import subprocess

from .. import release
from ..commands import CHART, REPOSITORY, attempt, get, run, until

VALUES = {"replicas": 1, "access": {"enforce": True}}


def setup() -> None:
    """Each case installs its own release."""


def secrets(namespace: str) -> list[dict[str, str]]:
    return [release.secret(namespace, name) for name in ("weft-ca", "weft-admin")]


def first_pod(namespace: str) -> str:
    return get(f"pod weft-0 -n {namespace}")["metadata"]["uid"]


def rendered_manifests_can_be_applied_again_and_again() -> None:
    def sync(values: dict[str, object]) -> None:
        """Like Argo CD, renders without cluster access, and runs the hook each time."""
        manifests = release.helm(f"template weft {CHART} -n synced --skip-tests", values)
        assert manifests == release.helm(f"template weft {CHART} -n synced --skip-tests", values)
        run("kubectl delete job weft-secrets -n synced --ignore-not-found")
        run("kubectl apply -n synced -f -", manifests)
        run("kubectl wait job/weft-secrets -n synced --for condition=Complete --timeout 120s")
        run("kubectl rollout status statefulset/weft -n synced --timeout 300s")

    run("kubectl create namespace synced")
    run("kubectl label namespace synced pod-security.kubernetes.io/enforce=restricted")
    sync(VALUES)
    before = secrets("synced"), first_pod("synced")
    sync(VALUES | {"replicas": 2})
    assert (secrets("synced"), first_pod("synced")) == before
    assert "weft-1" in run("kubectl exec weft-0 -n synced -c weft -- weft cluster members")
    run("kubectl delete statefulset weft -n synced")
    run("kubectl delete mutatingwebhookconfiguration synced-weft-inject")


def an_upgrade_from_the_last_chart_and_its_rollback_keep_the_secrets() -> None:
    release.install("weft", "upgraded", VALUES, chart=release.last_chart())
    before = secrets("upgraded")
    for change in f"upgrade weft {CHART} --reuse-values", "rollback weft", f"upgrade weft {CHART} --reset-then-reuse-values":
        run(f"helm {change} -n upgraded --wait")
        run("helm test weft -n upgraded")
        assert secrets("upgraded") == before, change
    run("helm uninstall weft -n upgraded")
    assert secrets("upgraded") == before


def an_open_cluster_stays_open_until_a_value_secures_it() -> None:
    def is_open() -> bool:
        return attempt("weft --server weft.open.svc:7400 topic describe kept").returncode == 0

    def apply_rendered(values: dict[str, object]) -> None:
        run("kubectl delete job weft-secrets -n open --ignore-not-found")
        run("kubectl apply -n open -f -", release.helm(f"template weft {CHART} -n open --skip-tests", {"replicas": 1} | values))

    release.install("weft", "open", {"replicas": 1}, chart=release.last_chart())
    until(lambda: attempt("weft --server weft.open.svc:7400 topic create kept").returncode == 0)
    release.install("weft", "open", {"replicas": 1})
    until(is_open)
    assert "open-weft-inject" not in run("kubectl get mutatingwebhookconfigurations")

    # `kubectl apply` runs the hook together with the change, so only the missing Secrets keep the new pod from starting.
    apply_rendered({})
    until(lambda: "set access.enforce=false,agents.enabled=false,tls.enabled=false" in attempt("kubectl logs job/weft-secrets -n open").stdout)
    assert attempt("kubectl get secret weft-admin -n open").returncode != 0
    run("kubectl delete mutatingwebhookconfiguration open-weft-inject")
    apply_rendered(release.OPEN)
    run("kubectl rollout status statefulset/weft -n open --timeout 300s")
    until(is_open)

    apply_rendered({"access": {"enforce": True}, "tls": {"enabled": True}, "agents": {"enabled": False}})
    run("kubectl rollout status statefulset/weft -n open --timeout 300s")
    assert not is_open()
    run("kubectl exec weft-0 -n open -c weft -- weft topic describe kept")
    run("helm uninstall weft -n open")


def growing_the_volumes_as_the_manual_says_restarts_no_pod() -> None:
    release.install("weft", "bus", VALUES | {"storage": {"size": "1Gi"}})
    pod = first_pod("bus")
    section = (REPOSITORY / "docs/deploy/kubernetes.md").read_text().split("## Grow the volumes")[1]
    subprocess.run(["sh", "-ec", section.split("```sh\n")[1].split("```")[0]], cwd=REPOSITORY, stdout=subprocess.DEVNULL, check=True)

    run("kubectl rollout status statefulset/weft -n bus --timeout 120s")
    assert first_pod("bus") == pod
    assert get("pod weft-0 -n bus")["metadata"]["ownerReferences"][0]["uid"] == get("statefulset weft -n bus")["metadata"]["uid"]
    for claim in get("pvc data-weft-0 -n bus"), get("statefulset weft -n bus")["spec"]["volumeClaimTemplates"][0]:
        assert claim["spec"]["resources"]["requests"]["storage"] == "50Gi"
    run("helm test weft -n bus")
    assert attempt("kubectl get serviceaccount weft-secrets -n bus").returncode != 0, "the hook's permission remains"


CASES = [
    rendered_manifests_can_be_applied_again_and_again,
    an_upgrade_from_the_last_chart_and_its_rollback_keep_the_secrets,
    an_open_cluster_stays_open_until_a_value_secures_it,
    growing_the_volumes_as_the_manual_says_restarts_no_pod,
]
