//! Simulates machines with network namespaces. Each test runs in a new namespace, called the *test
//! machine*. Each container and each neighbour machine gets its own namespace.

use std::any::Any;
use std::cell::Cell;
use std::fs::File;
use std::io::{Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::os::fd::{AsFd, AsRawFd};
use std::process::Command;
use std::sync::{Arc, PoisonError, RwLock};
use std::time::{Duration, Instant};

use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::socket::{AddressFamily, MsgFlags, SockFlag, SockType, bind, send, socket};
use skep_common::ContainerId;
use skep_network::{Lease, Network, NetworkConfig, Protocol, PublishedPort};

/// Maximum time for a connection attempt. It is short, because some tests expect dropped packets.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// Maximum time for a reply. It is long, because the server's thread may have to wait for a CPU.
pub(crate) const REPLY_TIMEOUT: Duration = Duration::from_secs(20);

/// A new namespace inherits the forwarding settings of the real machine. This command resets them.
const STOP_FORWARDING: &str = "echo 0 | tee /proc/sys/net/ipv?/conf/*/forwarding";

/// A lock that lets a test run alone. Such a test takes the write lock, and all other tests take
/// the read lock.
static TESTS: RwLock<()> = RwLock::new(());

thread_local! {
    /// This thread's lock guard for [`TESTS`]. It is dropped when the thread ends or switches to
    /// another test machine.
    static GUARD: Cell<Option<Box<dyn Any>>> = const { Cell::new(None) };
}

/// Moves the calling thread into a new network namespace. Returns false if this is not possible.
pub(crate) fn enter_test_machine() -> bool {
    GUARD.set(None);
    GUARD.set(Some(Box::new(TESTS.read().unwrap_or_else(PoisonError::into_inner))));
    enter_namespace()
}

/// Like [`enter_test_machine`], but also prevents other tests from running at the same time. Use
/// this if a port or an nftables table must be free immediately after its socket is closed. A
/// concurrent test could fork a process that inherits the socket and keeps it open for a moment.
pub(crate) fn enter_test_machine_alone() -> bool {
    GUARD.set(None);
    GUARD.set(Some(Box::new(TESTS.write().unwrap_or_else(PoisonError::into_inner))));
    enter_namespace()
}

fn enter_namespace() -> bool {
    match unshare(CloneFlags::CLONE_NEWNET) {
        Ok(()) => {
            run(&format!("ip link set lo up && {STOP_FORWARDING}"));
            true
        }
        Err(error) => {
            assert!(std::env::var_os("SKEP_REQUIRE_ALL").is_none(), "cannot create a network namespace: {error}");
            println!("SKIP: cannot create a network namespace: {error}");
            false
        }
    }
}

/// Runs a shell command and returns its output. Panics if the command fails.
pub(crate) fn run(line: &str) -> String {
    let output = Command::new("sh").args(["-c", line]).output().unwrap();
    assert!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

/// Waits until the condition is true. Panics after a minute.
pub(crate) fn wait_for(what: &str, mut condition: impl FnMut() -> bool) {
    let end = Instant::now() + Duration::from_secs(60);
    while !condition() {
        assert!(Instant::now() < end, "timeout while waiting for {what}");
        std::thread::sleep(Duration::from_millis(5));
    }
}

/// Creates the container network of the test machine in the same way as the daemon.
pub(crate) fn network() -> Network {
    Network::new(NetworkConfig {
        bridge_name: "sktest0".into(),
        bridge_address: "10.99.0.1/24".parse().unwrap(),
        nft_table: "sktest".into(),
    })
}

/// Runs the two reconciles after which new containers use the fast path.
pub(crate) fn finish_setup(network: &Network) {
    (0..2).for_each(|_| network.reconcile().unwrap());
}

/// Returns a published TCP port that is forwarded to port 80.
pub(crate) fn tcp(published: u16) -> PublishedPort {
    PublishedPort { published, target: 80, ..PublishedPort::default() }
}

/// Returns a published UDP port that is forwarded to port 80.
pub(crate) fn udp(published: u16) -> PublishedPort {
    PublishedPort { protocol: Protocol::Udp, ..tcp(published) }
}

/// A network namespace. The namespace exists as long as the file in this value is open.
#[derive(Clone)]
pub(crate) struct Netns(pub Arc<File>);

impl Netns {
    /// Creates an empty namespace.
    pub(crate) fn new() -> Self {
        let make = || {
            unshare(CloneFlags::CLONE_NEWNET).unwrap();
            run(STOP_FORWARDING);
            File::open("/proc/thread-self/ns/net").unwrap()
        };
        Self(Arc::new(std::thread::spawn(make).join().unwrap()))
    }

    /// Runs `work` in the namespace.
    pub(crate) fn inside<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        std::thread::scope(|scope| {
            let enter = || {
                setns(self.0.as_fd(), CloneFlags::CLONE_NEWNET).unwrap();
                work()
            };
            scope.spawn(enter).join().unwrap()
        })
    }

    /// Runs a shell command in the namespace, and returns its output.
    pub(crate) fn run(&self, line: &str) -> String {
        self.inside(|| run(line))
    }

    /// Returns a path that other programs can use for the namespace.
    pub(crate) fn path(&self) -> String {
        format!("/proc/{}/fd/{}", std::process::id(), self.0.as_raw_fd())
    }

    /// Creates a neighbour machine with the address 192.168.77.2, and connects it to the test
    /// machine. The test machine has the address 192.168.77.1 and is the neighbour's gateway.
    pub(crate) fn outside() -> Self {
        Self::neighbour(77)
    }

    /// Creates a neighbour machine in the network 192.168.`number`.0/24. The neighbour is connected
    /// to this machine and uses it as its gateway.
    pub(crate) fn neighbour(number: u8) -> Self {
        let netns = Self::new();
        run(&format!("ip link add out{number} type veth peer name eth0 netns {}", netns.path()));
        run(&format!("ip addr add 192.168.{number}.1/24 dev out{number} && ip link set out{number} up"));
        netns.inside(|| {
            run(&format!("ip addr add 192.168.{number}.2/24 dev eth0 && ip link set eth0 up && ip link set lo up"));
        });
        netns
    }
}

/// Sends a complete Ethernet frame through `eth0` of the thread's network namespace. In a
/// container, a program with `CAP_NET_RAW` can do the same.
pub(crate) fn send_frame(frame: &[u8]) {
    let mut interfaces = nix::ifaddrs::getifaddrs().unwrap().filter(|i| i.interface_name == "eth0");
    let address = interfaces.find_map(|i| i.address?.as_link_addr().copied()).unwrap();
    let socket = socket(AddressFamily::Packet, SockType::Raw, SockFlag::SOCK_CLOEXEC, None).unwrap();
    bind(socket.as_raw_fd(), &address).unwrap();
    assert_eq!(send(socket.as_raw_fd(), frame, MsgFlags::empty()).unwrap(), frame.len());
}

/// A container with TCP and UDP servers on port 80. The servers reply with the container's name.
pub(crate) struct Container {
    pub(crate) id: ContainerId,
    pub(crate) netns: Netns,
    pub(crate) lease: Lease,
}

impl Container {
    /// Leases an address, attaches the container and starts its servers.
    pub(crate) fn start(network: &Network, name: &'static str) -> Self {
        let (id, netns) = (ContainerId::new(name).unwrap(), Netns::new());
        let lease = network.lease(&id).unwrap();
        network.attach(&id, netns.0.as_fd(), lease).unwrap();
        netns.inside(|| serve(name));
        Self { id, netns, lease }
    }
}

/// Starts a TCP server and a UDP server in the thread's network namespace. Both servers reply with
/// `name`, and run until the test process ends.
pub(crate) fn serve(name: &'static str) {
    let listener = TcpListener::bind("0.0.0.0:80").unwrap();
    let socket = UdpSocket::bind("0.0.0.0:80").unwrap();
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            std::thread::spawn(move || answer(stream, name));
        }
    });
    std::thread::spawn(move || {
        let mut buffer = [0; 64];
        while let Ok((_, from)) = socket.recv_from(&mut buffer) {
            let _ = socket.send_to(name.as_bytes(), from);
        }
    });
}

/// Sends the server's name once when the connection opens, and once more for each received byte.
fn answer(mut stream: TcpStream, name: &str) {
    let mut byte = [0];
    while stream.write_all(name.as_bytes()).is_ok() && stream.read_exact(&mut byte).is_ok() {}
}

/// Connects and returns the name of the server, or `None` if no server replies.
pub(crate) fn call_tcp(address: impl Into<IpAddr>, port: u16) -> Option<String> {
    open(address, port).map(|(name, _)| name)
}

/// Connects and returns the name of the server and the open connection.
pub(crate) fn open(address: impl Into<IpAddr>, port: u16) -> Option<(String, TcpStream)> {
    let mut stream = TcpStream::connect_timeout(&SocketAddr::new(address.into(), port), CONNECT_TIMEOUT).ok()?;
    stream.set_read_timeout(Some(REPLY_TIMEOUT)).unwrap();
    Some((read_name(&mut stream)?, stream))
}

/// Reads the name of the server.
pub(crate) fn read_name(stream: &mut TcpStream) -> Option<String> {
    let mut buffer = [0; 64];
    let count = stream.read(&mut buffer).ok().filter(|&n| n > 0)?;
    Some(String::from_utf8_lossy(&buffer[..count]).into_owned())
}

/// Sends a datagram from `socket` and returns the name of the server that replies. The timeout is
/// long, so use this function when a reply is expected.
pub(crate) fn call_udp(socket: &UdpSocket, address: impl Into<IpAddr>, port: u16) -> Option<String> {
    call_udp_within(socket, address.into(), port, Duration::from_secs(30))
}

/// Does the same as [`call_udp`], but waits only briefly. Use it if no reply is expected.
pub(crate) fn probe_udp(socket: &UdpSocket, address: impl Into<IpAddr>, port: u16) -> Option<String> {
    call_udp_within(socket, address.into(), port, Duration::from_millis(500))
}

/// Sends a datagram, and returns the next reply that arrives within `limit`.
pub(crate) fn call_udp_within(socket: &UdpSocket, address: IpAddr, port: u16, limit: Duration) -> Option<String> {
    socket.send_to(b"?", SocketAddr::new(address, port)).ok()?;
    receive_udp(socket, limit)
}

/// Returns the next datagram that arrives within `limit`.
pub(crate) fn receive_udp(socket: &UdpSocket, limit: Duration) -> Option<String> {
    let mut buffer = [0; 64];
    socket.set_read_timeout(Some(limit)).unwrap();
    let count = socket.recv(&mut buffer).ok()?;
    Some(String::from_utf8_lossy(&buffer[..count]).into_owned())
}

/// Opens `count` connections. Returns how many connections were answered by container `a`, and how
/// many by container `b`.
pub(crate) fn count_answers(address: impl Into<IpAddr>, port: u16, count: usize) -> [usize; 2] {
    let address = address.into();
    let answers: Vec<_> = (0..count).map(|_| call_tcp(address, port)).collect();
    ["a", "b"].map(|name| answers.iter().filter(|answer| answer.as_deref() == Some(name)).count())
}
