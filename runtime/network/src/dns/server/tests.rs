//! Tests the name server with real sockets in a new network namespace. These tests need root.

use std::fs::File;
use std::os::fd::AsFd;

use nix::sched::{CloneFlags, unshare};
use simple_dns::TYPE;
use tokio::net::TcpSocket;

use super::super::answer::is_server_failure;
use super::super::answer::tests::{query, texts};
use super::super::records::tests::{network, record};
use super::*;
use crate::in_namespace;

const SERVER: (Ipv4Addr, u16) = (DNS_ADDRESS, DNS_PORT);

/// Timeout for each wait in these tests.
const BOUND: Duration = Duration::from_secs(60);

/// Creates a network namespace whose loopback interface is up.
fn new_namespace() -> File {
    // Create the namespace in a thread. A child process would inherit the locks and pipes of other
    // tests and briefly keep them open.
    let create = || {
        unshare(CloneFlags::CLONE_NEWNET).expect("this test needs root");
        File::open("/proc/thread-self/ns/net").unwrap()
    };
    let namespace = std::thread::spawn(create).join().unwrap();
    in_namespace(namespace.as_fd(), crate::switch_on_loopback).unwrap();
    namespace
}

fn udp_socket(namespace: &File, address: &'static str) -> UdpSocket {
    let socket = in_namespace(namespace.as_fd(), || std::net::UdpSocket::bind(address)).unwrap();
    socket.set_nonblocking(true).unwrap();
    UdpSocket::from_std(socket).unwrap()
}

async fn next_datagram(socket: &UdpSocket) -> (Vec<u8>, SocketAddr) {
    timeout(BOUND, receive(socket)).await.unwrap().unwrap()
}

fn serve(namespace: &File, upstreams: Upstreams) -> DnsListener {
    let server = NameServer::default();
    server.set_records("front", "a", vec![record("web", &["10.0.0.2"])]);
    server.serve(namespace.as_fd(), DnsView { networks: vec![network("front")], upstreams }).unwrap()
}

#[tokio::test]
async fn container_can_bind_port_53_without_breaking_dns() {
    let namespace = new_namespace();
    let _listener = serve(&namespace, Upstreams::None);
    let _own_udp = udp_socket(&namespace, "0.0.0.0:53");
    let _own_tcp = in_namespace(namespace.as_fd(), || std::net::TcpListener::bind("0.0.0.0:53")).unwrap();

    let client = udp_socket(&namespace, "0.0.0.0:0");
    client.send_to(&query("web", TYPE::A), SERVER).await.unwrap();
    let (answer, sender) = next_datagram(&client).await;
    assert_eq!((texts(&answer), sender), (vec!["10.0.0.2".to_owned()], SERVER.into()));

    let socket = in_namespace(namespace.as_fd(), TcpSocket::new_v4).unwrap();
    let mut stream = timeout(BOUND, socket.connect(SERVER.into())).await.unwrap().unwrap();
    write_message(&mut stream, &query("web", TYPE::A)).await.unwrap();
    assert_eq!(texts(&timeout(BOUND, read_message(&mut stream)).await.unwrap().unwrap()), ["10.0.0.2"]);
    write_message(&mut stream, &query("example.com", TYPE::A)).await.unwrap();
    assert!(is_server_failure(&timeout(BOUND, read_message(&mut stream)).await.unwrap().unwrap()));
}

#[tokio::test]
async fn dns_server_tolerates_faulty_upstream_servers() {
    let namespace = new_namespace();
    let (dead, slow) = ("127.0.0.2".parse().unwrap(), "127.0.0.3".parse().unwrap());
    let _listener = serve(&namespace, Upstreams::Servers(vec![DNS_ADDRESS.into(), dead, slow]));
    let (upstream, client) = (udp_socket(&namespace, "127.0.0.3:53"), udp_socket(&namespace, "0.0.0.0:0"));

    client.send_to(&query("example.com", TYPE::A), SERVER).await.unwrap();
    let (mut message, sender) = next_datagram(&upstream).await;
    assert_eq!(message, query("example.com", TYPE::A));
    client.send_to(&query("web", TYPE::A), SERVER).await.unwrap();
    assert_eq!(texts(&next_datagram(&client).await.0), ["10.0.0.2"]);

    message[2] |= 0x80;
    upstream.send_to(&[&[9, 9], &message[2..]].concat(), sender).await.unwrap();
    upstream.send_to(&message, sender).await.unwrap();
    assert_eq!(next_datagram(&client).await.0, message);
}

#[tokio::test]
async fn answer_of_a_slow_upstream_server_counts_after_the_next_one_was_asked() {
    let namespace = new_namespace();
    let _listener = serve(&namespace, Upstreams::Servers(vec![[127, 0, 0, 2].into(), [127, 0, 0, 3].into()]));
    let [slow, next, client] = ["127.0.0.2:53", "127.0.0.3:53", "0.0.0.0:0"].map(|at| udp_socket(&namespace, at));
    client.send_to(&query("example.com", TYPE::A), SERVER).await.unwrap();
    let (mut message, sender) = next_datagram(&slow).await;
    next_datagram(&next).await;
    message[2] |= 0x80;
    slow.send_to(&message, sender).await.unwrap();
    assert_eq!(next_datagram(&client).await.0, message);
}

#[tokio::test]
async fn flood_of_queries_from_one_container_does_not_block_other_containers() {
    let (server, namespaces) = (NameServer::default(), [new_namespace(), new_namespace()]);
    let view = DnsView { networks: Vec::new(), upstreams: Upstreams::Servers(vec!["127.0.0.3".parse().unwrap()]) };
    let [flooder, other] = namespaces.each_ref().map(|it| server.serve(it.as_fd(), view.clone()).unwrap());
    let take_all = |it: &DnsListener| std::iter::from_fn(|| it.resolver.take_permit()).collect::<Vec<_>>();
    let (flood, reserve) = (take_all(&flooder), take_all(&other));
    assert_eq!((flood.len(), reserve.len()), (FORWARDED_RESERVED + FORWARDED_SHARED_MAX, FORWARDED_RESERVED));

    let (upstream, client) = (udp_socket(&namespaces[1], "127.0.0.3:53"), udp_socket(&namespaces[1], "0.0.0.0:0"));
    client.send_to(&query("refused.example", TYPE::A), SERVER).await.unwrap();
    assert!(is_server_failure(&next_datagram(&client).await.0));
    drop(reserve);
    client.send_to(&query("example.com", TYPE::A), SERVER).await.unwrap();
    assert_eq!(next_datagram(&upstream).await.0, query("example.com", TYPE::A));
}

#[tokio::test]
async fn dns_query_to_a_stopped_daemon_is_dropped_or_refused_as_configured() {
    for (has_names, expected) in [(true, None), (false, Some(io::ErrorKind::ConnectionRefused))] {
        let namespace = new_namespace();
        let view =
            DnsView { networks: Vec::from_iter(has_names.then(|| network("front"))), upstreams: Upstreams::None };
        // Close the sockets but keep the firewall rules, to simulate a stopped daemon.
        let mut listener = NameServer::default().serve(namespace.as_fd(), view).unwrap();
        listener.tasks.shutdown().await;
        let client = in_namespace(namespace.as_fd(), || std::net::UdpSocket::bind("0.0.0.0:0")).unwrap();
        client.connect(SERVER).unwrap();
        client.send(&query("web", TYPE::A)).unwrap();
        // If the test expects no reply, use a short timeout, because the read will wait until it
        // expires.
        client.set_read_timeout(Some(if has_names { Duration::from_millis(100) } else { BOUND })).unwrap();
        let error = client.recv(&mut [0; 512]).unwrap_err().kind();
        assert_eq!(Some(error).filter(|kind| *kind != io::ErrorKind::WouldBlock), expected);
    }
}

#[tokio::test]
async fn bad_upstream_server_does_not_affect_other_containers() {
    let (server, namespaces) = (NameServer::default(), [new_namespace(), new_namespace()]);
    let view = DnsView { networks: Vec::new(), upstreams: Upstreams::Servers(vec!["127.0.0.3".parse().unwrap()]) };
    let _listeners = namespaces.each_ref().map(|it| server.serve(it.as_fd(), view.clone()).unwrap());
    let [silent, working] = namespaces.each_ref().map(|it| udp_socket(it, "127.0.0.3:53"));
    let [waiting, other] = namespaces.each_ref().map(|it| udp_socket(it, "0.0.0.0:0"));

    waiting.send_to(&query("example.com", TYPE::A), SERVER).await.unwrap();
    let (mut first, first_sender) = next_datagram(&silent).await;
    other.send_to(&query("example.com", TYPE::A), SERVER).await.unwrap();
    let (mut second, second_sender) = next_datagram(&working).await;
    second[2] |= 0x80;
    working.send_to(&second, second_sender).await.unwrap();
    assert_eq!(next_datagram(&other).await.0, second);

    // Send a wrong answer (response code 3, NXDOMAIN) from the bad upstream server. It must reach
    // only the container that uses this server.
    (first[2], first[3]) = (first[2] | 0x80, 3);
    silent.send_to(&first, first_sender).await.unwrap();
    next_datagram(&waiting).await;
    other.send_to(&query("example.com", TYPE::A), SERVER).await.unwrap();
    working.send_to(&second, next_datagram(&working).await.1).await.unwrap();
    assert_eq!(next_datagram(&other).await.0, second);
}

#[tokio::test]
async fn name_is_not_denied_before_the_names_of_overlays_are_loaded() {
    let (server, namespace) = (NameServer::default(), new_namespace());
    let upstreams = Upstreams::Servers(vec!["127.0.0.3".parse().unwrap()]);
    let listener = server.serve(namespace.as_fd(), DnsView { networks: vec![network("front")], upstreams }).unwrap();
    listener.set_has_overlay(true);
    let (upstream, client) = (udp_socket(&namespace, "127.0.0.3:53"), udp_socket(&namespace, "0.0.0.0:0"));
    // The response code 3 is NXDOMAIN.
    let ask_outside = async |name, code| {
        client.send_to(&query(name, TYPE::A), SERVER).await.unwrap();
        let (mut answer, sender) = next_datagram(&upstream).await;
        (answer[2], answer[3]) = (answer[2] | 0x80, code);
        upstream.send_to(&answer, sender).await.unwrap();
        answer
    };
    ask_outside("web", 3).await;
    let outside = ask_outside("example.com", 0).await;
    assert_eq!(next_datagram(&client).await.0, outside);

    server.set_records("front", "a", vec![record("web", &["10.0.0.2"])]);
    server.parts.is_complete.send_replace(true);
    assert_eq!(texts(&next_datagram(&client).await.0), ["10.0.0.2"]);
    let denial = ask_outside("missing", 3).await;
    assert_eq!(next_datagram(&client).await.0, denial);
}
