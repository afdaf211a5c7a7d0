//! Tests `skep port-forward`.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::process::{Child, Stdio};

use crate::support::swarm::Swarm;
use crate::support::{CommandResult, Machine, SOON, can_run, wait_for};

const CREATE: &str = "service create -q --no-resolve-image --stop-grace-period 1ms";

fn skep(machine: &Machine, line: &str) -> CommandResult {
    machine.skep_during_election(&line.split(' ').collect::<Vec<_>>())
}

/// A running `port-forward`. Its errors are in the file `errors` of its machine.
struct Forwarder {
    child: Child,
    address: String,
}

impl Forwarder {
    fn start(machine: &Machine, service: &str, port: u16) -> Self {
        let mut command = machine.skep_command(&["port-forward", service, &format!("0:{port}")]);
        command.stdout(Stdio::piped()).stderr(File::create(machine.scratch("errors")).unwrap());
        let mut forwarder = Self { child: command.spawn().unwrap(), address: String::new() };
        let mut line = String::new();
        BufReader::new(forwarder.child.stdout.as_mut().unwrap()).read_line(&mut line).unwrap();
        forwarder.address = line.split(' ').nth(1).unwrap_or_else(|| panic!("{}", errors(machine))).to_owned();
        forwarder
    }

    /// Sends a request, closes that direction, and returns the whole answer.
    fn get(&self, path: &str) -> io::Result<Vec<u8>> {
        let mut stream = TcpStream::connect(&self.address)?;
        stream.set_read_timeout(Some(SOON))?;
        stream.write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes())?;
        stream.shutdown(Shutdown::Write)?;
        let mut answer = Vec::new();
        stream.read_to_end(&mut answer).map(|_| answer)
    }
}

impl Drop for Forwarder {
    fn drop(&mut self) {
        let _ = (self.child.kill(), self.child.wait());
    }
}

fn errors(machine: &Machine) -> String {
    fs::read_to_string(machine.scratch("errors")).unwrap()
}

#[test]
fn loopback_port_of_a_task_on_another_node_is_reached_across_its_replacement() {
    if !can_run() {
        return;
    }
    let swarm = Swarm::new(1, 1);
    let [manager, worker] = &swarm.machines[..] else { unreachable!() };
    worker.import_busybox("box");
    skep(manager, &format!("{CREATE} --name web --constraint node.role==worker box httpd -f -p 127.0.0.1:80 -h /"))
        .ok();
    let forwarder = Forwarder::start(manager, "web", 80);
    let read = |path| wait_for("the program", SOON, || forwarder.get(path).ok());
    let (file, first) = (read("/bin/busybox"), read("/etc/hostname"));
    assert!(file.ends_with(&fs::read("/bin/busybox").unwrap()), "{} bytes", file.len());
    skep(manager, "service restart -q web").ok();
    let body = |answer: &[u8]| String::from_utf8_lossy(answer).lines().last().unwrap().to_owned();
    assert_ne!(body(&read("/etc/hostname")), body(&first));
}

#[test]
fn unread_downloads_block_no_other_one() {
    if !can_run() {
        return;
    }
    let swarm = Swarm::new(1, 0);
    let manager = &swarm.machines[0];
    manager.import_busybox("box");
    skep(manager, &format!("{CREATE} --name zeros box nc -ll -p 7 -e cat /dev/zero")).ok();
    let forwarder = Forwarder::start(manager, "zeros", 7);
    let open = || {
        let mut stream = TcpStream::connect(&forwarder.address).ok()?;
        stream.set_read_timeout(Some(SOON)).ok()?;
        stream.read_exact(&mut [0]).ok().map(|()| stream)
    };
    let _unread: Vec<_> = (0..4).map(|_| wait_for("a connection", SOON, open)).collect();
    // Meanwhile, the other connections fill all their buffers.
    assert_eq!(io::copy(&mut open().unwrap().take(16 << 20), &mut io::sink()).unwrap(), 16 << 20);
}

#[test]
fn closed_port_fails_only_its_connection_and_is_audited() {
    if !can_run() {
        return;
    }
    let swarm = Swarm::new(1, 0);
    let manager = &swarm.machines[0];
    manager.import_busybox("box");
    skep(manager, &format!("{CREATE} --name idle box sleep 999")).ok();
    let forwarder = Forwarder::start(manager, "idle", 81);
    assert!(forwarder.get("/").is_err() && forwarder.get("/").is_err());
    assert_eq!(errors(manager).matches("no program listens there").count(), 2, "{}", errors(manager));
    wait_for("the record", SOON, || {
        let log = skep(manager, "audit --filter action=port-forward").ok();
        (log.contains("container idle.1") && log.contains("port 81")).then_some(())
    });
}

#[test]
fn token_needs_the_right_to_exec_in_the_stack() {
    if !can_run() {
        return;
    }
    let swarm = Swarm::new(1, 0);
    let manager = &swarm.machines[0];
    manager.import_busybox("box");
    skep(manager, &format!("{CREATE} --name shop_db --label com.docker.stack.namespace=shop box sleep 999")).ok();
    // The command opens this port only after all its checks, so each case ends.
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let ports = format!("{}:80", taken.local_addr().unwrap().port());
    for (flags, is_allowed) in [
        ("a --role deployer", false),
        ("b --role viewer --allow-exec --stack blog", false),
        ("c --role viewer --allow-exec --stack shop", true),
    ] {
        let token = skep(manager, &format!("token create -q {flags}")).ok();
        let mut command = manager.skep_command(&["port-forward", "shop_db", &ports]);
        let error = CommandResult::of(command.env("SKEP_TOKEN", token.trim()).output().unwrap()).refused(1);
        assert_eq!(error.contains("choose another local port"), is_allowed, "{flags}: {error}");
    }
}
