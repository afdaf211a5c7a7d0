//! Scenarios in which tasks or daemons are replaced while clients use them.

use std::io::{BufRead, BufReader, ErrorKind, Write};
use std::net::{Ipv4Addr, TcpStream, UdpSocket};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};

use super::lab::{ALL, ENCRYPTED, HTTP_PORT, Lab, LabTasks, PLAIN, RunningTask, SLOW_PORT, UDP_PORT, virtual_address};
use super::probe::{connect, eventually, request, resolve};
use crate::support::swarm::voters;
use crate::support::{SKEP, SOON};

/// Default number of seconds that a long request stays open after its task begins to stop. The
/// value must be above two, because a task without open requests ends after about two seconds.
const REQUEST_SECONDS: u64 = 4;

/// Pause between two rounds of a client. It leaves processor time for the daemons.
const LOAD_PAUSE: Duration = Duration::from_millis(20);

/// Idle time after which `skep hello` closes a connection during its shutdown.
const IDLE_TIME_MAX: Duration = Duration::from_secs(1);

/// A request that stays open until the test finishes it.
struct LongRequest(TcpStream);

impl LongRequest {
    /// Opens a connection and begins the long request. The parameter `earlier` is the number of
    /// short requests to send on this connection first.
    fn begin(target: (Ipv4Addr, u16), earlier: usize) -> Result<Self> {
        let mut stream = connect(target, SOON).with_context(|| format!("connect to {target:?}"))?;
        for _ in 0..earlier {
            stream.write_all(b"\n")?;
            BufReader::new(&stream).read_line(&mut String::new())?;
        }
        stream.write_all(b"request")?;
        Ok(Self(stream))
    }

    /// Completes the request. One of these tasks must answer it.
    fn finish(mut self, tasks: &[RunningTask]) {
        let (target, mut answer) = (self.0.peer_addr(), String::new());
        let read = self.0.write_all(b"\n").and_then(|()| BufReader::new(&self.0).read_line(&mut answer));
        assert!(tasks.iter().any(|task| task.name == answer.trim()), "{target:?} has answered {answer:?}: {read:?}");
    }
}

/// Starts a long request from `client` to each task over the encrypted network. Each connection
/// first carries 100 short requests.
fn occupy(client: &RunningTask, tasks: &[RunningTask]) -> Vec<LongRequest> {
    let begin = |task: &RunningTask| {
        let target = (task.address(ENCRYPTED)?, SLOW_PORT.1);
        client.inside(|| LongRequest::begin(target, 100))
    };
    tasks.iter().map(|task| eventually("a long request", || begin(task))).collect()
}

/// The daemons are replaced one after the other. In other orchestrators, old and new nodes cannot
/// decrypt each other's packets.
pub(super) fn encrypted_network_works_while_the_daemons_restart(lab: &mut Lab) {
    let tasks = lab.wait_until_current(ALL);
    let requests = occupy(&tasks.clients[0], &tasks.web);
    for node in ALL {
        let machine = &mut lab.swarm.machines[node];
        machine.stop();
        machine.binary = SKEP.into();
        machine.start();
        lab.swarm.wait_until("all managers to vote", |lines| voters(lines) == 3);
        eventually("traffic after the upgrade of a node", || lab.check_traffic(&tasks));
    }
    requests.into_iter().for_each(|request| request.finish(&tasks.web));
    assert_eq!(lab.wait_until_current(ALL), tasks, "no task may restart");
}

/// A service is updated while clients send short requests, long requests and UDP packets. In other
/// orchestrators, requests fail, and UDP clients with a fixed source port never reach a new task.
pub(super) fn rolling_update_loses_no_request_and_moves_udp_flows(lab: &mut Lab) {
    let (lab, old) = (&*lab, lab.wait_until_current(ALL));
    let (client, nodes) = (&old.clients[0], lab.addresses(ALL));
    let address = eventually("the virtual address", || virtual_address(client, "web", PLAIN));
    let mut flows =
        lab.outside(|| nodes.iter().map(|node| flow((*node, UDP_PORT.0))).collect::<Result<Vec<_>>>()).unwrap();
    flows.push(client.inside(|| flow((address, UDP_PORT.1))).unwrap());
    expect_udp_answers(&flows, &old.web, b"old");

    let mut requests = occupy(client, &old.web);
    requests.push(client.inside(|| LongRequest::begin((address, SLOW_PORT.1), 0)).unwrap());
    requests.extend(nodes.iter().map(|node| lab.outside(|| LongRequest::begin((*node, SLOW_PORT.0), 0)).unwrap()));
    let published: Vec<_> = nodes.iter().map(|node| (*node, HTTP_PORT.0)).collect();
    let (flows, published) = (&flows, &published);
    let answered = thread::scope(|scope| {
        // The clients end when these senders are dropped, even after a panic.
        let ((keep_outer, outer), (keep_inner, inner)) = (channel(), channel());
        let clients = [
            scope.spawn(move || lab.outside(move || send_load(published, flows, &outer))),
            scope.spawn(move || client.inside(move || send_load(&[(address, HTTP_PORT.1)], &[], &inner))),
        ];
        let update = scope.spawn(|| lab.skep("service update --force --timeout 5m web"));
        hold(requests, &old);
        update.join().unwrap();
        drop((keep_outer, keep_inner));
        clients.map(|client| client.join().unwrap().expect("no request may fail"))
    });
    eprintln!("  {answered:?} short requests through the published port and the virtual address, none failed");

    let new = lab.wait_until_current(ALL);
    assert!(new.web.iter().all(|task| !old.web.contains(task)), "every task must be replaced");
    expect_udp_answers(flows, &new.web, b"new");
}

/// Waits until an old task has been removed from DNS. Keeps the requests open for a long time after
/// that, and then finishes them.
fn hold(requests: Vec<LongRequest>, old: &LabTasks) {
    eventually("an old task to leave the names", || {
        let resolved = old.clients[0].inside(|| resolve("tasks.web.plain"))?;
        let is_named = |task: &RunningTask| task.address(PLAIN).is_ok_and(|address| resolved.contains(&address));
        ensure!(!old.web.iter().all(is_named), "the name still has all old tasks");
        Ok(())
    });
    let seconds = std::env::var("SKEP_TEST_REQUEST_SECONDS").map_or(REQUEST_SECONDS, |text| text.parse().unwrap());
    // This sleep sets the duration of the requests, and does not wait for a condition. A slow
    // machine only makes the requests longer.
    thread::sleep(Duration::from_secs(seconds));
    eprintln!("  {} requests were open for more than {seconds} seconds", requests.len());
    requests.into_iter().for_each(|request| request.finish(&old.web));
}

/// Sends requests until the channel `keep` is closed, and returns the number of requests. In each
/// round, each target gets one request over a keep-alive connection, and one over a new connection.
fn send_load(targets: &[(Ipv4Addr, u16)], flows: &[UdpSocket], keep: &Receiver<()>) -> Result<usize> {
    let (mut kept, mut count) = (Vec::from_iter(targets.iter().map(|_| None)), 0);
    while keep.recv_timeout(LOAD_PAUSE) == Err(RecvTimeoutError::Timeout) {
        for (target, kept) in targets.iter().zip(&mut kept) {
            *kept = request_again(*target, kept.take()).with_context(|| format!("keep-alive to {target:?}"))?;
            request_again(*target, None).with_context(|| format!("new connection to {target:?}"))?;
            count += 2;
        }
        // Ignore errors: `send` can fail because an earlier packet reached no server.
        flows.iter().for_each(|flow| drop(flow.send(b"load")));
    }
    Ok(count)
}

/// Sends a request, and reuses the keep-alive connection if there is one. Returns the connection
/// together with the request's start time. Returns `None` if the server closes the connection.
fn request_again(target: (Ipv4Addr, u16), kept: Option<(TcpStream, Instant)>) -> Result<Option<(TcpStream, Instant)>> {
    let (begun, used) = (Instant::now(), kept.as_ref().map(|(_, used)| *used));
    let stream = kept.map_or_else(|| connect(target, SOON), |(stream, _)| Ok(stream))?;
    match request(&stream) {
        Ok(page) => Ok((!page.is_last).then_some((stream, begun))),
        // On a busy machine, the client can be delayed past the server's idle timeout. The server
        // may then close the connection, so retry on a new one.
        Err(error) if error.kind() != ErrorKind::WouldBlock && used.is_some_and(|at| at.elapsed() > IDLE_TIME_MAX) => {
            request_again(target, None)
        }
        Err(error) => Err(error.into()),
    }
}

/// Returns a UDP socket that always uses the same source port and target.
fn flow(target: (Ipv4Addr, u16)) -> Result<UdpSocket> {
    let socket = UdpSocket::bind("0.0.0.0:0")?;
    socket.connect(target)?;
    socket.set_nonblocking(true)?;
    Ok(socket)
}

/// Runs a UDP echo server in each task until every socket in `flows` has received `token` back.
fn expect_udp_answers(flows: &[UdpSocket], tasks: &[RunningTask], token: &[u8]) {
    let bind = || -> Result<UdpSocket> {
        let server = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, UDP_PORT.1))?;
        server.set_nonblocking(true)?;
        Ok(server)
    };
    let servers: Vec<UdpSocket> = tasks.iter().map(|task| task.inside(bind).unwrap()).collect();
    let mut buffer = [0; 16];
    for flow in flows {
        eventually(&format!("a UDP answer from {:?}", flow.peer_addr()), || {
            flow.send(token)?;
            for server in &servers {
                while let Ok((length, client)) = server.recv_from(&mut buffer) {
                    server.send_to(&buffer[..length], client)?;
                }
            }
            loop {
                let length = flow.recv(&mut buffer)?;
                if buffer[..length] == *token {
                    return Ok(());
                }
            }
        });
    }
}
