#!/bin/bash
# Runs a Kubernetes node (containerd, kube-proxy and a kubelet) in its own namespaces. `hosts.py` configures and starts it:
#   host.sh NAME DIRECTORY NETWORK-NAMESPACE CGROUP PROGRAMS
set -euo pipefail
name=$1 directory=$2 network=$3 cgroup=$4 programs=$5
controllers="cpu cpuacct cpuset memory devices freezer blkio pids systemd"
export PATH=$programs:$PATH:/usr/sbin

if [ "${6:-}" != inside ]; then
    for controller in $controllers; do
        group=/sys/fs/cgroup/$controller
        for part in ${cgroup//\// }; do
            parent=$group group=$group/$part
            mkdir -p "$group"
            if [ "$controller" = cpuset ]; then
                for setting in cpuset.cpus cpuset.mems; do cat "$parent/$setting" >"$group/$setting"; done
            fi
        done
        echo $$ >"$group/cgroup.procs"
    done
    exec nsenter --net="$network" unshare --mount --pid --fork --kill-child --uts --ipc --cgroup bash "$0" "$@" inside
fi

hostname "$name"
mount -t proc proc /proc
mount --bind "$directory/lib" /var/lib
mount --bind "$directory/log" /var/log
mount -t tmpfs tmpfs /run
mount -t sysfs sysfs /sys
mount -t tmpfs tmpfs /sys/fs/cgroup
for controller in $controllers; do
    mkdir "/sys/fs/cgroup/$controller"
    mount -t cgroup -o "$([ "$controller" = systemd ] && echo none,name=systemd || echo "$controller")" cgroup "/sys/fs/cgroup/$controller"
done
# The kubelet requires these host-wide sysctls. Bind-mount files over them so that the host's values stay unchanged.
for setting in vm/overcommit_memory=1 kernel/panic=10 kernel/panic_on_oops=1; do
    file=$directory/$(basename "${setting%=*}")
    echo "${setting#*=}" >"$file"
    mount --bind "$file" "/proc/sys/${setting%=*}"
done
mount --make-rshared /
containerd --config "$directory/containerd.toml" &
until [ -S /run/containerd/containerd.sock ]; do sleep 0.2; done
kube-proxy --config="$directory/proxy.yaml" &
kubelet --config="$directory/kubelet.yaml" --kubeconfig="$directory/kubelet.conf" --root-dir=/var/lib/kubelet \
    --hostname-override="$name" --node-ip="$(hostname -I | cut -d' ' -f1)" &
wait
