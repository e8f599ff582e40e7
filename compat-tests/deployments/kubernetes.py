"""A Kubernetes of one node on a machine: etcd, the control plane, containerd, the kubelet, kube-proxy and CoreDNS."""

import json
import subprocess

PODS, SERVICES, PKI = "10.80.0.0/24", "10.81.0.0/24", "/etc/kubernetes/pki"
KUBECONFIG = "--kubeconfig /root/.kube/config"
VOLUMES = 30
# The kubelet insists on these settings. It reads them from ordinary files here, so that the host's stay as they are.
KERNEL_SETTINGS = {"vm/overcommit_memory": 1, "kernel/panic": 10, "kernel/panic_on_oops": 1}

CONTAINERD = """
version = 2
root = "/disk/containerd"
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "localhost/pause:1"
restrict_oom_score_adj = true
disable_apparmor = true
cni.bin_dir = "/usr/lib/cni"
"""


def kubelet_configuration(address):
    return {
        "apiVersion": "kubelet.config.k8s.io/v1beta1",
        "kind": "KubeletConfiguration",
        "cgroupDriver": "cgroupfs",
        "protectKernelDefaults": True,
        "oomScoreAdj": 0,
        "maxOpenFiles": 4096,
        "failSwapOn": False,
        "resolvConf": "",
        "clusterDNS": [address],
        "clusterDomain": "cluster.local",
        "localStorageCapacityIsolation": False,
        "imageGCHighThresholdPercent": 100,
        "evictionHard": {"memory.available": "10Mi"},
        "authentication": {"x509": {"clientCAFile": f"{PKI}/ca.crt"}, "webhook": {"enabled": False}},
        "authorization": {"mode": "AlwaysAllow"},
    }


def storage(host):
    """Returns a default storage class, and local volumes. Those of the kind `hostPath` would ignore `fsGroup`."""
    default = {"name": "local", "annotations": {"storageclass.kubernetes.io/is-default-class": "true"}}
    objects = [
        {
            "apiVersion": "storage.k8s.io/v1",
            "kind": "StorageClass",
            "metadata": default,
            "provisioner": "kubernetes.io/no-provisioner",
            "volumeBindingMode": "WaitForFirstConsumer",
        }
    ]
    here = {"nodeSelectorTerms": [{"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": [host.name]}]}]}
    for name in (f"volume{number}" for number in range(VOLUMES)):
        (host.home / "disk" / name).mkdir()
        specification = {
            "capacity": {"storage": "10Gi"},
            "accessModes": ["ReadWriteOnce"],
            "storageClassName": "local",
            "local": {"path": f"/disk/{name}"},
            "nodeAffinity": {"required": here},
        }
        objects.append({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": name}, "spec": specification})
    return {"apiVersion": "v1", "kind": "List", "items": objects}


def start_control_plane(host):
    cluster = {"kubernetesVersion": "v1.34.3", "networking": {"serviceSubnet": SERVICES}}
    documents = {"InitConfiguration": {"localAPIEndpoint": {"advertiseAddress": host.address}}, "ClusterConfiguration": cluster}
    texts = [json.dumps({"apiVersion": "kubeadm.k8s.io/v1beta4", "kind": kind} | fields) for kind, fields in documents.items()]
    host.write("/etc/kubeadm.yaml", "\n---\n".join(texts))
    for phase in "certs all", "kubeconfig super-admin":
        host.run(f"kubeadm init phase {phase} --config /etc/kubeadm.yaml")
    host.run("install -D /etc/kubernetes/super-admin.conf /root/.kube/config")
    host.spawn("etcd", "etcd --data-dir /disk/etcd --unsafe-no-fsync")
    options = f"""
        --etcd-servers http://127.0.0.1:2379 --advertise-address {host.address} --service-cluster-ip-range {SERVICES}
        --client-ca-file {PKI}/ca.crt --tls-cert-file {PKI}/apiserver.crt --tls-private-key-file {PKI}/apiserver.key
        --service-account-key-file {PKI}/sa.pub --service-account-signing-key-file {PKI}/sa.key --service-account-issuer https://kubernetes
        --kubelet-client-certificate {PKI}/apiserver-kubelet-client.crt --kubelet-client-key {PKI}/apiserver-kubelet-client.key
        --kubelet-preferred-address-types InternalIP
    """
    host.spawn("apiserver", f"kube-apiserver {' '.join(options.split())}")
    host.until("kubectl get --raw /readyz")
    alone = f"{KUBECONFIG} --leader-elect=false --secure-port 0"
    host.spawn("manager", f"kube-controller-manager {alone} --service-account-private-key-file {PKI}/sa.key --root-ca-file {PKI}/ca.crt")
    host.spawn("scheduler", f"kube-scheduler {alone}")


def start(host):
    for name, value in KERNEL_SETTINGS.items():
        host.run(f"file=$(mktemp) && echo {value} >$file && mount --bind $file /proc/sys/{name}")
    host.run(f"mkfifo /dev/kmsg && echo 1 >/proc/sys/net/ipv4/ip_forward && ip route add {SERVICES} dev eth0")
    subprocess.run(["ip", "route", "add", SERVICES, "via", host.address], check=True)
    bridge = {"type": "bridge", "isDefaultGateway": True, "hairpinMode": True, "ipam": {"type": "host-local", "subnet": PODS}}
    host.write("/etc/cni/net.d/pods.conflist", json.dumps({"cniVersion": "1.0.0", "name": "pods", "plugins": [bridge]}))
    host.write("/etc/containerd/config.toml", CONTAINERD)
    host.spawn("containerd", "containerd")
    start_control_plane(host)
    for image in "pause-1", "leveret-old", "leveret-new":
        host.run(f"ctr -n k8s.io images import /mnt/{image}.tar")
    host.write("/etc/kubelet.json", json.dumps(kubelet_configuration(host.address)))
    # The kubelet hangs unless something holds /dev/kmsg open.
    host.spawn("kubelet", f"kubelet {KUBECONFIG} --config /etc/kubelet.json --root-dir /disk/kubelet --node-ip {host.address} 9<>/dev/kmsg")
    untouched = "--conntrack-max-per-core 0 --conntrack-tcp-timeout-established 0 --conntrack-tcp-timeout-close-wait 0"
    host.spawn("proxy", f"kube-proxy {KUBECONFIG} --proxy-mode nftables --oom-score-adj 0 --cluster-cidr {PODS} {untouched}")
    start_dns(host)
    host.write("/etc/storage.json", json.dumps(storage(host)))
    host.run("kubectl apply -f /etc/storage.json")
    host.until(f"kubectl wait --for condition=Ready node/{host.name} && kubectl get serviceaccount default")


def start_dns(host):
    """Records last 5 seconds, so that a replaced pod is briefly known by its old address, as in a real cluster."""
    context = host.run("kubectl config current-context")
    plugin = f"kubernetes cluster.local {{\n kubeconfig /root/.kube/config {context}\n ttl 5\n }}"
    host.write("/etc/Corefile", f".:53 {{\n bind {host.address}\n {plugin}\n cache 5\n}}\n")
    host.spawn("coredns", "coredns -conf /etc/Corefile")
