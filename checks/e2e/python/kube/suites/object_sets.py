"""Teams declare their objects in ObjectSets, with no rights beyond Kubernetes' role `edit` in their namespace."""

import json
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from .. import release
from ..commands import REPOSITORY, attempt, get, resource, run, until

TEAMS = ["shop", "bank", "default", "unlisted"]
WEFT = "weft --server weft.bus.svc:7400"


def admin(arguments: str) -> str:
    return run(f"{WEFT} --token-file admin.token {arguments}")


def exported(namespace: str, kind: str) -> dict[str, Any]:
    entries = json.loads(admin(f"--namespace {namespace} --json export {kind}")).get(kind, [])
    return {entry["name"]: entry for entry in entries}


def settled(namespace: str, name: str) -> dict[str, Any]:
    """Waits for the result of the set's current spec, and returns its condition."""

    def condition() -> dict[str, Any]:
        found = get(f"objectset {name} -n {namespace}")
        current = found.get("status", {}).get("conditions", [{}])[0]
        return current if current.get("observedGeneration") == found["metadata"]["generation"] else {}

    until(lambda: condition().get("reason") in ("Applied", "Invalid"))
    return condition()


def submit(namespace: str, name: str, spec: dict[str, Any]) -> None:
    manifest = resource("weft.dev/v1alpha1", "ObjectSet", name, spec=spec)
    run(f"kubectl --as {namespace}-team apply -n {namespace} -f -", json.dumps(manifest))


def declare(namespace: str, name: str, spec: dict[str, Any]) -> None:
    submit(namespace, name, spec)
    condition = settled(namespace, name)
    assert condition["status"] == "True", condition


def delete(namespace: str, name: str) -> None:
    run(f"kubectl --as {namespace}-team delete objectset {name} -n {namespace} --timeout 120s")


@contextmanager
def stopped(workload: str) -> Iterator[None]:
    run(f"kubectl scale -n bus {workload} --replicas 0")
    try:
        until(lambda: not get(f"-n bus {workload}")["status"].get("replicas"))
        yield
    finally:
        run(f"kubectl scale -n bus {workload} --replicas 1")


def setup() -> None:
    discovery = {"services": True, "namespaces": "shop,bank,default,doomed"}
    for team in *TEAMS, "doomed":
        attempt(f"kubectl create namespace {team}")
        attempt(f"kubectl create rolebinding team -n {team} --clusterrole edit --user {team}-team")
    values = {"replicas": 1, "tls": {"enabled": False}, "objectSets": {"enabled": True}, "config": {"kubernetes": discovery}}
    release.install("weft", "bus", values)
    Path("admin.token").write_text(release.secret("bus", "weft-admin")["token"])
    until(lambda: attempt("kubectl --as shop-team auth can-i create objectsets -n shop").returncode == 0)


def the_example_of_the_manual_takes_effect() -> None:
    example = (REPOSITORY / "docs/reference/object-sets.md").read_text().split("```yaml\n")[1].split("```")[0]
    run("kubectl --as shop-team apply -f -", example)
    run("kubectl --as shop-team wait -n shop objectset/orders --for condition=Ready --timeout 120s")
    assert exported("shop", "topics")["orders"]["partitions"] == 12
    assert exported("shop", "groups")["billing"]["max_deliveries"] == 5
    assert exported("shop", "services")["shop.Cart"]["timeout"] == "2s"

    admin("--namespace bank topic create orders")
    Path("web.token").write_text(admin("token create web --group system:serviceaccounts:shop"))
    publish = f"{WEFT} --token-file web.token publish orders"
    run(f"""{publish} --namespace shop --data '{{"id": 1}}'""")
    assert "id" in attempt(f"{publish} --namespace shop --data {{}}").stderr
    assert 'has no role in namespace "bank"' in attempt(f"{publish} --namespace bank --data {{}}").stderr
    # The CLI fails to read the topic, so only this request tries to publish.
    post = f"curl --oauth2-bearer {Path('web.token').read_text().strip()} --data {{}}"
    assert "may not publish" in run(f"{post} weft.bus.svc:7400/v1/topics/orders/events?namespace=bank")
    assert attempt("kubectl --as shop-team auth can-i update objectsets --subresource status -n shop").stdout == "no\n"


def an_invalid_set_changes_nothing_and_reports_why() -> None:
    valid = {"topics": [{"name": "kept", "partitions": 2}], "roles": [{"name": "kept", "allows": ["call"]}], "deleteTopics": True}
    declare("shop", "edited", valid)
    declare("shop", "sibling", {"topics": [{"name": "siblings"}]})
    declare("bank", "vault", {"topics": [{"name": "gold"}], "services": [{"name": "http:vault", "timeout": "1s"}]})
    before = admin("export --all-namespaces")
    for mistake, expected in [
        ({"topic": []}, "did you mean `topics`"),
        ({"topics": [{"name": "kept", "partitions": 1}]}, "cannot be lowered"),
        ({"topics": [{"name": "gold", "namespace": "bank"}]}, "only to its own namespace"),
        ({"topics": [{"name": "siblings"}]}, "belongs to the ObjectSet sibling"),
        ({"groups": [{"topic": "gold", "name": "g"}]}, 'topic "gold" does not exist'),
        ({"schemas": [{"topic": "new", "file": "/token/token"}]}, "cannot read files"),
        ({"schemas": [{"topic": "new", "definition": '{"$ref": "file:///token/token"}'}]}, "schema new"),
        ({"handlers": [{"topic": "new", "group": "g", "target": "http://a.test", "query_env": "WEBHOOK_A"}]}, "has only the lists"),
        ({"services": [{"name": "http:vault", "aliases": ["vault.bank:80"]}]}, "only an administrator"),
        ({"roles": [{"name": "all", "allows": ["subscribe"], "namespaces": ["*"]}]}, "only to its own namespace"),
    ]:
        # If it were valid, this spec would create one topic and delete another.
        submit("shop", "edited", {"topics": [{"name": "new"}], "deleteTopics": True} | mistake)
        condition = settled("shop", "edited")
        assert (condition["status"], condition["reason"]) == ("False", "Invalid"), condition
        assert expected in condition["message"], condition
        assert Path("admin.token").read_text() not in condition["message"]
    for namespace, expected in ("default", "use another namespace"), ("unlisted", "config.kubernetes.namespaces"):
        submit(namespace, "refused", valid)
        assert expected in settled(namespace, "refused")["message"]
        delete(namespace, "refused")
    assert admin("export --all-namespaces") == before
    declare("shop", "edited", valid)


def a_set_prunes_only_its_own_objects_and_keeps_events() -> None:
    admin("--namespace shop topic create by-hand")
    admin("role set shop.by-hand --in shop --allow call")
    groups = [{"topic": "ledger", "name": "audit"}, {"topic": "ledger", "name": "mail"}]
    spec = {"topics": [{"name": "ledger"}], "groups": groups, "roles": [{"name": "clerk", "allows": ["call"]}]}
    declare("shop", "ledger", spec)
    admin("--namespace shop publish ledger --data precious")
    declare("shop", "ledger", spec | {"groups": groups[:1]})
    assert "mail" not in exported("shop", "groups")

    with stopped("deployment/weft-controller"):
        run("kubectl delete objectset ledger -n shop --wait=false")
    run("kubectl wait objectset/ledger -n shop --for delete --timeout 120s")
    assert "shop.clerk" not in exported("shop", "roles")
    assert "audit" in exported("shop", "groups")
    assert "precious" in admin("--namespace shop subscribe ledger --from earliest --count 1")

    declare("shop", "ledger", spec | {"deleteTopics": True})
    command = [*WEFT.split(), "--token-file", "admin.token", "--namespace", "shop", "subscribe", "ledger", "--group", "audit"]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as consumer:
        try:
            consumer.stdout.readline()
            run("kubectl delete objectset ledger -n shop --wait=false")
            until(lambda: "connected consumers" in str(get("objectset ledger -n shop")["status"]))
        finally:
            consumer.terminate()
    run("kubectl wait objectset/ledger -n shop --for delete --timeout 120s")
    assert "ledger" not in exported("shop", "topics")
    assert "by-hand" in exported("shop", "topics")
    assert "shop.by-hand" in exported("shop", "roles")


def a_set_shares_a_service_with_annotations_and_administrators() -> None:
    service = resource("v1", "Service", "site", spec={"ports": [{"port": 80}]})
    service["metadata"]["annotations"] = {"weft.dev/service": "http:site", "weft.dev/balance": "random"}
    run("kubectl apply -n shop -f -", json.dumps(service))
    until(lambda: "http:site" in exported("shop", "services"))
    admin("--namespace shop service configure http:site --public on")
    before = exported("shop", "services")["http:site"]
    assert (before["balance"], before["public"]) == ("random", True), before

    declare("shop", "site", {"services": [{"name": "http:site", "timeout": "3s"}]})
    assert exported("shop", "services")["http:site"] == before | {"timeout": "3s"}
    delete("shop", "site")
    assert exported("shop", "services")["http:site"] == before


def a_set_outlasts_an_outage_and_reverts_other_changes() -> None:
    with stopped("statefulset/weft"):
        submit("doomed", "late", {"roles": [{"name": "late", "allows": ["call"]}]})
        until(lambda: "Retrying" in run("kubectl get objectset late -n doomed"))
    assert settled("doomed", "late")["status"] == "True"
    version = get("objectset late -n doomed")["metadata"]["resourceVersion"]
    admin("role delete doomed.late")
    until(lambda: "doomed.late" in exported("doomed", "roles"))
    assert get("objectset late -n doomed")["metadata"]["resourceVersion"] == version

    run("kubectl delete namespace doomed --timeout 120s")
    assert "doomed.late" not in exported("doomed", "roles")


CASES = [
    the_example_of_the_manual_takes_effect,
    an_invalid_set_changes_nothing_and_reports_why,
    a_set_prunes_only_its_own_objects_and_keeps_events,
    a_set_shares_a_service_with_annotations_and_administrators,
    a_set_outlasts_an_outage_and_reverts_other_changes,
]
