//! The durable messages of RabbitMQ after a restart of its service.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::time::Duration;

use super::{Finding, Line, Row, Timing};
use crate::protocols::{connect, resolve};
use crate::site::Site;
use crate::{Result, wait_for};

pub(super) const ROW: Row = Row {
    name: "rabbitmq",
    timing: Timing::InTurns,
    lines: &[Line { title: "messages of RabbitMQ after a restart", limit: "all" }],
    measure,
};

const MESSAGES: usize = 100;

/// RabbitMQ creates this destination as a durable queue.
const QUEUE: &str = "destination:/queue/orders";

const ANSWER_TIME_MAX: Duration = Duration::from_secs(30);

fn measure(site: &Site) -> Result<Vec<Finding>> {
    let _turn = site.turn();
    let sent = BTreeSet::from_iter((0..MESSAGES).map(|number| format!("order {number}")));
    site.as_client(|| {
        let mut session = wait_for("RabbitMQ", Stomp::connect)?;
        sent.iter().try_for_each(|message| session.publish(message))
    })?;
    site.cluster.command(&[], "service restart shop_rabbitmq")?.success()?;
    let found = site.as_client(|| wait_for("RabbitMQ after its restart", Stomp::connect)?.consume_all())?;
    let left = sent.intersection(&found).count();
    Ok(vec![Finding { measured: format!("{left} of {MESSAGES}"), holds: left == MESSAGES }])
}

/// A connection to RabbitMQ. *Source:* the specification of STOMP 1.2.
struct Stomp(BufReader<TcpStream>);

impl Stomp {
    fn connect() -> Result<Self> {
        let mut session = Self(BufReader::new(connect(resolve("rabbitmq")?, 61613, ANSWER_TIME_MAX)?));
        session.send("CONNECT\naccept-version:1.2\nhost:/\nlogin:guest\npasscode:guest", "")?;
        session.receive("CONNECTED")?;
        Ok(session)
    }

    /// Stores a persistent message, and waits for its receipt.
    fn publish(&mut self, message: &str) -> Result<()> {
        self.send(&format!("SEND\n{QUEUE}\npersistent:true\nreceipt:1"), message)?;
        self.receive("RECEIPT").map(drop)
    }

    /// Returns all messages of the queue. A last message marks their end.
    fn consume_all(&mut self) -> Result<BTreeSet<String>> {
        self.publish("end")?;
        self.send(&format!("SUBSCRIBE\n{QUEUE}\nid:1"), "")?;
        std::iter::repeat_with(|| self.receive("MESSAGE"))
            .take_while(|body| !matches!(body.as_deref(), Ok("end")))
            .collect()
    }

    fn send(&mut self, head: &str, body: &str) -> Result<()> {
        Ok(self.0.get_mut().write_all(format!("{head}\n\n{body}\0").as_bytes())?)
    }

    /// Reads a frame, which must have this command. Returns its body.
    fn receive(&mut self, command: &str) -> Result<String> {
        let mut bytes = Vec::new();
        self.0.read_until(0, &mut bytes)?;
        let frame = String::from_utf8(bytes)?;
        match frame.trim_start().strip_suffix('\0').and_then(|frame| frame.split_once("\n\n")) {
            Some((head, body)) if head.lines().next() == Some(command) => Ok(body.to_owned()),
            _ => Err(format!("RabbitMQ has sent {frame:?} instead of {command}").into()),
        }
    }
}
