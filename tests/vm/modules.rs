//! Chooses the kernel modules for the virtual machine, and the order in which they are loaded. The
//! kernel is only unpacked and not installed, so it has no `modules.dep`. This code therefore reads
//! the dependencies from each module.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

/// Modules for containers and their network. The kernel could load most of them on demand, but this
/// needs `modprobe`, which the virtual machine does not have.
pub(crate) const WANTED: &[&str] = &[
    // Other modules need this one, but do not list it as a dependency.
    "crc32c_generic",
    "overlay",
    "bridge",
    "br_netfilter",
    "veth",
    "vxlan",
    "sch_ingress",
    "cls_bpf",
    "dummy",
    "nf_tables",
    "nf_conntrack",
    "nf_conntrack_netlink",
    "nft_chain_nat",
    "nft_nat",
    "nft_masq",
    "nft_redir",
    "nft_ct",
    "nft_numgen",
    "nft_hash",
    "nft_fib_ipv4",
    "nft_fib_inet",
    "nft_reject_inet",
    "nft_reject_ipv4",
    "nft_meta_bridge",
    "wireguard",
    "tun",
    // Modules for firewalld and its disk.
    "nft_log",
    "nf_log_syslog",
    "nft_limit",
    "virtio_pci",
    "virtio_blk",
];

/// Returns the paths of the `wanted` modules below `root`, with dependencies first. Modules
/// without a file are skipped, because they are built into the kernel.
pub(crate) fn in_order(root: &Path, wanted: &[&str]) -> Vec<PathBuf> {
    let mut known = BTreeMap::new();
    collect(root, &mut known);
    let mut order = Vec::new();
    for name in wanted {
        add(name, &known, &mut order);
    }
    order
}

/// Returns the modules that a machine needs for `wanted` besides [`WANTED`], each with a file name.
/// A script must load them in the order of these names.
pub(crate) fn additional(root: &Path, wanted: &[&str]) -> Vec<(String, PathBuf)> {
    let (all, loaded) = (in_order(root, &[WANTED, wanted].concat()), in_order(root, WANTED).len());
    all.into_iter().enumerate().skip(loaded).map(|(number, path)| (format!("{number:03}.ko"), path)).collect()
}

fn collect(dir: &Path, known: &mut BTreeMap<String, PathBuf>) {
    for entry in fs::read_dir(dir).expect("read the kernel package").flatten() {
        let path = entry.path();
        if path.is_dir() {
            collect(&path, known);
        } else if path.extension().is_some_and(|e| e == "ko") {
            let name = path.file_stem().expect("a file has a name").to_string_lossy().replace('-', "_");
            known.insert(name, path);
        }
    }
}

fn add(name: &str, known: &BTreeMap<String, PathBuf>, order: &mut Vec<PathBuf>) {
    let Some(path) = known.get(&name.replace('-', "_")) else { return };
    if order.contains(path) {
        return;
    }
    for needed in needs(&fs::read(path).expect("read a module")) {
        add(&needed, known, order);
    }
    order.push(path.clone());
}

/// Returns the dependencies of a kernel module. The module file lists them in a string that starts
/// with `depends=` and ends with a zero byte.
fn needs(module: &[u8]) -> Vec<String> {
    const KEY: &[u8] = b"\0depends=";
    let Some(begin) = module.windows(KEY.len()).position(|window| window == KEY) else { return Vec::new() };
    let value = module[begin + KEY.len()..].split(|byte| *byte == 0).next().unwrap_or_default();
    let text = String::from_utf8_lossy(value).into_owned();
    text.split(',').filter(|name| !name.is_empty()).map(str::to_owned).collect()
}
