//! Tests moves of volumes with real daemons.

use std::fs;
use std::net::TcpListener;

use crate::support::swarm::Swarm;
use crate::support::{Machine, SOON, can_run, wait_for, wait_for_value};

/// Writes one line at each start, and one when it is stopped.
const SCRIPT: &str = "echo start >>/d/log; trap 'echo stop >>/d/log; exit' TERM; while :; do sleep 0.1; done";

fn skep(machine: &Machine, line: &str) -> crate::support::CommandResult {
    machine.skep_during_election(&line.split(' ').collect::<Vec<_>>())
}

fn log(machine: &Machine) -> String {
    fs::read_to_string(machine.data_dir().join("volumes/data/_data/log")).unwrap_or_default().replace('\n', " ")
}

fn copies(manager: &Machine) -> Vec<String> {
    let rows = manager.column(&["volume", "ls", "--cluster"], "{{.Name}} {{.Node}} {{.State}} {{.Users}}");
    rows.iter().map(|row| row.trim_end().to_owned()).collect()
}

fn nft(machine: &Machine, command: &str) {
    let output = machine.run(&["nft", command]);
    assert!(output.status.success(), "{output:?}");
}

/// Starts a move of the volume `data` whose connection stalls in the middle of the copy.
fn begin_stalled_move(manager: &Machine, target: &Machine) {
    let rule = "type filter hook input priority 0; tcp dport 7946-7947 quota over 500 kbytes drop;";
    nft(target, &format!("table ip stall {{ chain input {{ {rule} }}; }}"));
    // A node that has just started needs a moment until it has undone its last move, and accepts
    // orders.
    let causes = ["has only just connected", "another move of it has not ended"];
    let begin = format!("volume move -d data --to {}", target.hostname);
    wait_for("the move to begin", SOON, || skep(manager, &begin).ok_unless(&causes));
    let big = target.data_dir().join("volumes/.incoming/data/_data/big");
    wait_for("the copy to begin", SOON, || big.exists().then_some(()));
}

#[test]
fn volume_moves_with_its_users_and_survives_crashes() {
    if !can_run() {
        return;
    }
    let mut swarm = Swarm::new(1, 2);
    let [manager, first, second] = &mut swarm.machines[..] else { unreachable!() };
    skep(manager, "node update --availability drain m1").ok();
    for name in ["data", "extra"] {
        skep(first, &format!("volume create {name}")).ok();
    }
    let content: Vec<u8> = (0..2_000_000_u32).flat_map(u32::to_le_bytes).collect();
    fs::write(first.data_dir().join("volumes/data/_data/big"), &content).unwrap();
    wait_for_value("the new volumes", ["data m2 current", "extra m2 current"], || copies(manager));
    [&first, &second].iter().for_each(|machine| machine.import_busybox("tools"));
    let create = "service create --name db --mount src=data,dst=/d --mount src=extra,dst=/e tools sh -c";
    manager.skep(&create.split(' ').chain([SCRIPT]).collect::<Vec<_>>()).ok();

    // The checks find a plain container before anything stops.
    skep(first, "run -d --name plain -v extra:/e tools sleep 999").ok();
    let sentence = skep(manager, "volume move data --to m3").refused(1);
    assert!(sentence.contains("container plain uses it") && sentence.contains("stays on m2"), "{sentence}");
    skep(first, "rm -f plain").ok();
    assert_eq!(log(first), "start ");

    // The target crashes during the copy.
    begin_stalled_move(manager, second);
    let sentence = skep(first, "run --rm -v data:/d tools true").refused(125);
    assert!(sentence.contains("it is being moved"), "{sentence}");
    second.kill();
    nft(second, "delete table ip stall");
    second.start();
    wait_for_value("the restart on the source", "start stop start ", || log(first));
    second.wait_until_ready(manager);
    let incoming = second.data_dir().join("volumes/.incoming/data");
    wait_for("the incomplete copy to go", SOON, || (!incoming.exists()).then_some(()));

    // The manager crashes during the copy, and another program has the usual port.
    let namespace = fs::File::open(format!("/run/netns/{}", second.name)).unwrap();
    let listen = move || {
        nix::sched::setns(namespace, nix::sched::CloneFlags::CLONE_NEWNET).unwrap();
        TcpListener::bind("0.0.0.0:7946").unwrap()
    };
    let _taken = std::thread::spawn(listen).join().unwrap();
    begin_stalled_move(manager, second);
    manager.kill();
    nft(second, "delete table ip stall");
    manager.start();
    wait_for_value("the start on the target", "start stop start stop start ", || log(second));
    assert!(fs::read(second.data_dir().join("volumes/data/_data/big")).unwrap() == content);
    let moved = ["data m2 old", "data m3 current db", "extra m2 old", "extra m3 current db"];
    wait_for_value("the copies", moved, || copies(manager));
    wait_for_value("the marks", ["data old", "extra old"], || first.column(&["volume", "ls"], "{{.Name}} {{.State}}"));
    let sentence = skep(first, "run --rm -v data:/d tools true").refused(125);
    assert!(sentence.contains("moved to node m3, and this copy is old"), "{sentence}");

    // A drain moves the volumes back, onto one old copy.
    skep(first, "volume rm extra").ok();
    skep(manager, "node update --availability drain --move-volumes m3").ok();
    wait_for_value("the start on the first node", "start stop start stop start stop start ", || log(first));
    assert_eq!(copies(manager), ["data m2 current db", "data m3 old", "extra m2 current db", "extra m3 old"]);
}

#[test]
fn move_succeeds_beside_a_replica_that_waits_for_its_own_data() {
    if !can_run() {
        return;
    }
    let swarm = Swarm::new(1, 2);
    let manager = &swarm.machines[0];
    swarm.machines.iter().for_each(|machine| machine.import_busybox("tools"));
    skep(manager, "node update --availability drain m1").ok();
    let create =
        "service create --name db --replicas 2 --update-monitor 1s --mount src=d{{.Task.Slot}},dst=/d tools sh -c";
    manager.skep(&create.split(' ').chain([SCRIPT]).collect::<Vec<_>>()).ok();
    let volume = wait_for("the volume on m2", SOON, || {
        copies(manager).iter().find_map(|row| Some(row.strip_suffix(" m2 current db")?.to_owned()))
    });
    skep(manager, "node update --availability active m1").ok();
    skep(manager, "node update -d --availability drain m3").ok();
    let states = || manager.column(&["service", "ps", "db"], "{{.CurrentState}}");
    wait_for("a replica to wait", SOON, || states().iter().any(|it| it.starts_with("Pending")).then_some(()));

    let moved = skep(manager, &format!("volume move {volume} --to m1"));
    assert_eq!(moved.code, 0, "{moved:?}");
    assert!(moved.err.contains("does not run, as before the move: waits for node m3"), "{moved:?}");
}
