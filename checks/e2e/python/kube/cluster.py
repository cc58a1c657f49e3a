"""Starts a cluster of one machine: etcd, the control plane, containerd, the kubelet, kube-proxy and CoreDNS."""

import json
import os
import resource as limits
import secrets
import shlex
import shutil
import subprocess
import sys
import time
from pathlib import Path

from . import images, programs, sandbox
from .commands import apply, attempt, cluster_directory, resource, run, until
from .sandbox import DNS_IP, MACHINE, MACHINE_IP, POD_RANGE, SERVICE_RANGE

ZONE = "east"
STORAGE_CLASS = "folders"
# A released volume is never bound again.
VOLUMES = 80
HOLD_SECONDS = 3_600
# The usual paths are outside the sandbox's private directories.
CNI_PROGRAMS = Path("/var/lib/cni/bin")
CNI_CONFIGURATION = Path("/var/lib/cni/net.d")


def run_beside(program: list[str], *, hold: bool) -> int:
    """Starts the cluster, runs `program`, and returns its exit code. Call it only in the sandbox."""
    directory = cluster_directory()
    assert os.getppid() == 1, "this process is not in the sandbox"
    caller_directory = Path.cwd()
    began = time.monotonic()
    sandbox.mount_private_files(directory)
    sandbox.create_network()
    os.chdir(directory)
    components = start()
    print(f"the cluster is ready after {time.monotonic() - began:.0f} s; {directory}/enter runs a command in it", file=sys.stderr)

    code = subprocess.run(program, cwd=caller_directory, check=False).returncode
    for component in components:
        assert component.poll() is None, f"{component.args[0]} has exited with {component.returncode}"
    Path("/var/log/events.log").write_text(attempt("kubectl get events,pods --all-namespaces").stdout)
    if hold:
        print(f"the cluster runs until you create {directory}/stop", file=sys.stderr)
        deadline = time.monotonic() + HOLD_SECONDS
        while time.monotonic() < deadline and not Path("stop").exists():
            time.sleep(1)
    return code


def spawn(command: str) -> subprocess.Popen[bytes]:
    words = shlex.split(command)
    with Path(f"/var/log/{words[0]}.log").open("w") as log:
        return subprocess.Popen(words, stdin=subprocess.DEVNULL, stdout=log, stderr=log)


def start() -> list[subprocess.Popen[bytes]]:
    write_credentials()
    write_runtime_configuration()
    write_machine_configuration()
    etcd = "http://127.0.0.1:2379"
    components = [
        # In memory, so that etcd does not compete with the nodes for the disk.
        spawn(f"etcd --data-dir /run/etcd --logger zap --listen-client-urls {etcd} --advertise-client-urls {etcd}"),
        spawn("containerd --config containerd.toml"),
        # The feature gate gives pods the zone of their machine, which is the default from Kubernetes 1.35.
        spawn(
            f"""kube-apiserver --etcd-servers={etcd} --advertise-address={MACHINE_IP} --service-cluster-ip-range={SERVICE_RANGE}
            --tls-cert-file=api.crt --tls-private-key-file=api.key --authorization-mode=RBAC --token-auth-file=tokens.csv
            --service-account-key-file=accounts.key --service-account-signing-key-file=accounts.key
            --service-account-issuer=https://kubernetes.default.svc.cluster.local --allow-privileged
            --kubelet-preferred-address-types=InternalIP --feature-gates=PodTopologyLabelsAdmission=true"""
        ),
    ]
    until(lambda: attempt("ctr version").returncode == 0)
    images.load_system()
    until(lambda: attempt("kubectl get --raw /readyz").returncode == 0)

    common = "--kubeconfig=kubeconfig --leader-elect=false --secure-port=0"
    components += [
        spawn(
            f"""kube-controller-manager {common} --service-account-private-key-file=accounts.key --root-ca-file=ca.crt
            --flex-volume-plugin-dir=/var/lib/volume-plugins --kube-api-qps=200 --kube-api-burst=400"""
        ),
        spawn(f"kube-scheduler {common}"),
        spawn(
            f"""kubelet --config=kubelet.json --kubeconfig=kubeconfig --node-ip={MACHINE_IP} --housekeeping-interval=60s
            --node-labels=topology.kubernetes.io/zone={ZONE}"""
        ),
    ]
    until(lambda: attempt(f"kubectl get node {MACHINE}").returncode == 0)
    components.append(spawn("kube-proxy --config=proxy.json"))
    create_dns()
    create_volumes()
    run("kubectl rollout status -n kube-system deployment/coredns --timeout=300s")
    return components


def write_json(path: str | Path, value: object) -> None:
    Path(path).write_text(json.dumps(value))


def write_credentials() -> None:
    request = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 30"
    names = f"IP:{MACHINE_IP},IP:10.96.0.1,DNS:kubernetes.default.svc,DNS:kubernetes.default.svc.cluster.local"
    run(f"{request} -keyout ca.key -out ca.crt -subj /CN=kubernetes-ca")
    extensions = f"-addext basicConstraints=CA:FALSE -addext subjectAltName={names}"
    run(f"{request} -keyout api.key -out api.crt -subj /CN=api -CA ca.crt -CAkey ca.key {extensions}")
    run("openssl genrsa -out accounts.key 2048")

    token = secrets.token_hex(16)
    Path("token").write_text(token)
    Path("tokens.csv").write_text(f"{token},administrator,1,system:masters\n")
    cluster = {"server": f"https://{MACHINE_IP}:6443", "certificate-authority": str(Path("ca.crt").resolve())}
    config = {
        "apiVersion": "v1",
        "kind": "Config",
        "current-context": "e2e",
        "contexts": [{"name": "e2e", "context": {"cluster": "e2e", "user": "e2e"}}],
        "clusters": [{"name": "e2e", "cluster": cluster}],
        "users": [{"name": "e2e", "user": {"token": token}}],
    }
    write_json("kubeconfig", config)
    Path("kubeconfig").chmod(0o600)


def write_runtime_configuration() -> None:
    CNI_CONFIGURATION.mkdir(parents=True)
    CNI_PROGRAMS.mkdir()
    for plugin in "ptp", "host-local", "loopback":
        shutil.copy(programs.CNI_PLUGINS / plugin, CNI_PROGRAMS)
    addresses = {"type": "host-local", "dataDir": "/run/ipam", "subnet": POD_RANGE, "routes": [{"dst": "0.0.0.0/0"}]}
    network = {"cniVersion": "0.4.0", "name": "pods", "plugins": [{"type": "ptp", "ipam": addresses}]}
    write_json(CNI_CONFIGURATION / "10-pods.conflist", network)

    # The first plugin creates /opt/containerd, and the others probe for kernel modules.
    disabled = ["io.containerd.internal.v1.opt", *(f"io.containerd.snapshotter.v1.{name}" for name in ("aufs", "btrfs", "devmapper", "zfs"))]
    Path("containerd.toml").write_text(
        f"""version = 2
disabled_plugins = {json.dumps(disabled)}
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "{images.PAUSE}"
restrict_oom_score_adj = true
disable_apparmor = true
cni = {{bin_dir = "{CNI_PROGRAMS}", conf_dir = "{CNI_CONFIGURATION}"}}
"""
    )


def write_machine_configuration() -> None:
    # No process of the cluster is better protected from the OOM killer than the check.
    oom_score = int(Path("/proc/self/oom_score_adj").read_text())
    kubelet = {
        "apiVersion": "kubelet.config.k8s.io/v1beta1",
        "kind": "KubeletConfiguration",
        "containerRuntimeEndpoint": "unix:///run/containerd/containerd.sock",
        "cgroupDriver": "cgroupfs",
        "failSwapOn": False,
        "protectKernelDefaults": True,
        "oomScoreAdj": oom_score,
        "maxOpenFiles": limits.getrlimit(limits.RLIMIT_NOFILE)[1],
        "makeIPTablesUtilChains": False,
        "volumePluginDir": "/var/lib/volume-plugins",
        "resolvConf": "",
        "clusterDNS": [DNS_IP],
        "clusterDomain": "cluster.local",
        "authentication": {"anonymous": {"enabled": True}, "webhook": {"enabled": False}},
        "authorization": {"mode": "AlwaysAllow"},
        "imageGCHighThresholdPercent": 100,
        "evictionHard": {"memory.available": "100Mi"},
        "localStorageCapacityIsolation": False,
        # Changed Secrets and ConfigMaps reach pods within this time.
        "syncFrequency": "10s",
    }
    write_json("kubelet.json", kubelet)
    proxy = {
        "apiVersion": "kubeproxy.config.k8s.io/v1alpha1",
        "kind": "KubeProxyConfiguration",
        "mode": "nftables",
        "clusterCIDR": POD_RANGE,
        "oomScoreAdj": oom_score,
        "clientConnection": {"kubeconfig": "kubeconfig"},
        # Zero leaves the host's settings as they are.
        "conntrack": {"maxPerCore": 0, "tcpEstablishedTimeout": "0s", "tcpCloseWaitTimeout": "0s"},
    }
    write_json("proxy.json", proxy)


def create_dns() -> None:
    labels = {"k8s-app": "kube-dns"}
    corefile = ".:53 {\n errors\n kubernetes cluster.local in-addr.arpa ip6.arpa {\n  pods insecure\n  ttl 30\n }\n cache 30\n}\n"
    mounts = [{"name": "config", "mountPath": "/config"}]
    container = {"name": "coredns", "image": images.COREDNS, "args": ["-conf", "/config/Corefile"], "volumeMounts": mounts}
    # As in kubeadm. Without a request, other pods starve it on a busy machine.
    container["resources"] = {"requests": {"cpu": "100m"}}
    pod = {
        "serviceAccountName": "coredns",
        "volumes": [{"name": "config", "configMap": {"name": "coredns"}}],
        "containers": [container],
    }
    ports = [{"name": "dns", "port": 53, "protocol": "UDP"}, {"name": "dns-tcp", "port": 53}]
    deployment = {"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": pod}}
    run("kubectl create clusterrolebinding coredns --clusterrole view --serviceaccount kube-system:coredns")
    apply(
        resource("v1", "ServiceAccount", "coredns"),
        resource("v1", "ConfigMap", "coredns", data={"Corefile": corefile}),
        resource("v1", "Service", "kube-dns", spec={"clusterIP": DNS_IP, "selector": labels, "ports": ports}),
        resource("apps/v1", "Deployment", "coredns", spec=deployment),
        namespace="kube-system",
    )


def create_volumes() -> None:
    """Creates local volumes in place of a provisioner. Unlike host paths, they honour `fsGroup`."""
    storage_class = resource("storage.k8s.io/v1", "StorageClass", STORAGE_CLASS, provisioner="kubernetes.io/no-provisioner")
    storage_class |= {"volumeBindingMode": "WaitForFirstConsumer", "allowVolumeExpansion": True}
    storage_class["metadata"]["annotations"] = {"storageclass.kubernetes.io/is-default-class": "true"}
    anywhere = {"required": {"nodeSelectorTerms": [{"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "Exists"}]}]}}
    spec = {"capacity": {"storage": "20Gi"}, "accessModes": ["ReadWriteOnce"], "storageClassName": STORAGE_CLASS, "nodeAffinity": anywhere}
    volumes = []
    for number in range(VOLUMES):
        path = Path(f"/var/lib/volumes/{number}")
        (path / "lost+found").mkdir(parents=True)
        volumes.append(resource("v1", "PersistentVolume", f"volume-{number}", spec=spec | {"local": {"path": str(path)}}))
    apply(storage_class, *volumes)
