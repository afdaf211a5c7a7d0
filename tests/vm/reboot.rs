//! Tests `node reboot` with three managers, on three machines with a real systemd.
//!
//! The first machine runs the tests (`guest/reboot`). Its emulator ends at the reboot, and starts
//! again with the same disk. The other two emulators reset their machines, and run until the end.

use std::collections::BTreeSet;
use std::fs;
use std::net::{SocketAddr, UdpSocket};
use std::path::Path;
use std::thread;

use tempfile::NamedTempFile;

use crate::files::{self, VmFiles};
use crate::machine::{self, Guest};
use crate::{assert_all_passed, modules};

const LOAD_MODULES: &str = "for module in /bin/*.ko; do insmod $module; done";

/// Starts an Ethernet hub, and returns its address. Each datagram is one frame. The hub learns of a
/// machine from its first frame, which IPv6 sends when the link comes up.
fn start_hub() -> SocketAddr {
    let socket = UdpSocket::bind("127.0.0.1:0").expect("bind the hub");
    let address = socket.local_addr().expect("the hub has an address");
    thread::spawn(move || {
        let (mut machines, mut frame) = (BTreeSet::new(), [0; 2048]);
        while let Ok((length, sender)) = socket.recv_from(&mut frame) {
            machines.insert(sender);
            for machine in machines.iter().filter(|machine| **machine != sender) {
                let _ = socket.send_to(&frame[..length], machine);
            }
        }
    });
    address
}

/// Returns the emulator's arguments for a network card on the hub.
fn network_card(hub: SocketAddr, number: u8) -> Vec<String> {
    let link = format!("socket,id=link,udp={hub},localaddr=127.0.0.1:0");
    let card = format!("virtio-net-pci,netdev=link,romfile=,mac=52:54:00:00:00:{number:02x}");
    vec!["-netdev".into(), link, "-device".into(), card]
}

#[test]
#[ignore = "takes minutes; `tests/run --all` runs it"]
fn three_managers_reboot_in_turn() {
    let Some(mut files) = VmFiles::find() else { return };
    files.board = &files::AMD64_WITH_ONE_PROCESSOR;
    let [Some(first), Some(second), Some(third)] = [(); 3].map(|()| files.disk("systemd")) else { return };
    let (skep, tests) = (files::skep(), NamedTempFile::new().expect("make a file"));
    let repository = Path::new(env!("CARGO_MANIFEST_DIR"));
    let read = |name| fs::read_to_string(repository.join("tests/vm/guest").join(name)).expect("read a script");
    fs::write(&tests, read("lib") + &read("reboot")).expect("write the script");
    let units = repository.join("deploy/systemd");
    let mut all = modules::additional(&files.modules, &["virtio_net"]);
    all.extend(["skep.service", "skep-containers.service"].map(|unit| (format!("in.{unit}"), units.join(unit))));
    let mut programs = vec![("in.skep", &*skep), ("in.tests", tests.path())];
    programs.extend(all.iter().map(|(name, path)| (name.as_str(), path.as_path())));

    let hub = start_hub();
    let start = |name: &str, number: u8, disk: &Path, at_reboot: &str| {
        let script = &format!("number={number}\n{LOAD_MODULES}\n{}", read("boot-systemd"));
        let mut arguments = network_card(hub, number);
        arguments.extend(["-action".into(), format!("reboot={at_reboot}")]);
        machine::start(&files, &Guest { name, programs: &programs, script, disk: Some(disk) }, &arguments)
    };
    let _others = [start("reboot-vm2", 2, &second, "reset"), start("reboot-vm3", 3, &third, "reset")];
    for name in ["reboot-vm1-first", "reboot-vm1-second"] {
        assert_all_passed(&start(name, 1, &first, "shutdown").finish());
    }
}
