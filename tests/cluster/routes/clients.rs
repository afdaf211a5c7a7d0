//! Clients that send POST requests over HTTPS through each node. They never repeat a request.

use std::fs::File;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::sched::{CloneFlags, setns};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};

use super::site::skep;
use crate::support::swarm::Swarm;
use crate::support::{SOON, wait_for};

const REQUEST: &[u8] = b"POST /order HTTP/1.1\r\nhost: shop.test\r\ncontent-length: 4\r\n\r\nmilk";

/// A client opens a new connection after so many requests.
const REQUESTS_PER_CONNECTION: usize = 100;

struct Client {
    node: String,
    tls: Arc<ClientConfig>,
    pause: Duration,
    is_over: AtomicBool,
    answers: AtomicU64,
    failures: Mutex<Vec<String>>,
}

impl Client {
    fn run(&self) {
        while !self.is_over.load(Relaxed) {
            if let Err(error) = self.use_connection() {
                self.failures.lock().unwrap().push(format!("{}: {error:#}", self.node));
                return;
            }
        }
    }

    fn use_connection(&self) -> Result<()> {
        let socket = TcpStream::connect((self.node.as_str(), 443)).context("connect")?;
        socket.set_nodelay(true)?;
        socket.set_read_timeout(Some(SOON))?;
        let connection = ClientConnection::new(Arc::clone(&self.tls), "shop.test".try_into()?)?;
        let mut stream = BufReader::new(StreamOwned::new(connection, socket));
        for _ in (0..REQUESTS_PER_CONNECTION).take_while(|_| !self.is_over.load(Relaxed)) {
            stream.get_mut().write_all(REQUEST)?;
            let mut head = String::new();
            while !head.ends_with("\r\n\r\n") {
                ensure!(stream.read_line(&mut head)? > 0, "the connection was closed without an answer");
            }
            head.make_ascii_lowercase();
            let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse::<usize>().ok());
            let mut body = vec![0; length.unwrap_or(0)];
            stream.read_exact(&mut body)?;
            ensure!(head.starts_with("http/1.1 200") && body.ends_with(b" /order"), "{head}{}", body.escape_ascii());
            self.answers.fetch_add(1, Relaxed);
            if head.contains("connection: close") {
                break;
            }
            thread::sleep(self.pause);
        }
        Ok(())
    }
}

pub(super) struct Clients(Vec<(Arc<Client>, JoinHandle<()>)>);

impl Clients {
    /// Starts one client for each node, which waits for `pause` after each answer.
    pub(super) fn start(swarm: &Swarm, pause: Duration) -> Self {
        let mut roots = RootCertStore::empty();
        roots
            .add(CertificateDer::from_pem_slice(skep(&swarm.machines[0], "route root").ok().as_bytes()).unwrap())
            .unwrap();
        let tls = Arc::new(
            ClientConfig::builder_with_provider(skep_common::tls::provider())
                .with_safe_default_protocol_versions()
                .unwrap()
                .with_root_certificates(roots)
                .with_no_client_auth(),
        );
        let mut clients = Vec::new();
        for machine in &swarm.machines {
            let client = Arc::new(Client {
                node: machine.address.clone(),
                tls: Arc::clone(&tls),
                pause,
                is_over: AtomicBool::default(),
                answers: AtomicU64::default(),
                failures: Mutex::default(),
            });
            let namespace = File::open(swarm.network.namespace()).unwrap();
            let own = Arc::clone(&client);
            let run = move || {
                setns(&namespace, CloneFlags::CLONE_NEWNET).unwrap();
                own.run();
            };
            clients.push((client, thread::spawn(run)));
        }
        Self(clients)
    }

    pub(super) fn answers(&self) -> u64 {
        self.0.iter().map(|(client, _)| client.answers.load(Relaxed)).sum()
    }

    /// Checks that no request has failed, and that each node still answers.
    #[track_caller]
    pub(super) fn check(&self, event: &str) {
        for (client, thread) in &self.0 {
            let wanted = client.answers.load(Relaxed) + 2;
            wait_for(event, SOON * 2, || {
                (thread.is_finished() || client.answers.load(Relaxed) >= wanted).then_some(())
            });
            assert!(!thread.is_finished(), "{event}: {:?}", client.failures.lock().unwrap());
        }
    }
}

impl Drop for Clients {
    fn drop(&mut self) {
        self.0.iter().for_each(|(client, _)| client.is_over.store(true, Relaxed));
        self.0.drain(..).for_each(|(_, thread)| drop(thread.join()));
    }
}
