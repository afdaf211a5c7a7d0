//! A minimal HTTP/1.1 client for the edge, which keeps its connection open.

use std::fmt;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use crate::Result;
use crate::machine::address;
use crate::protocols::connect;

/// Time limit for an answer. The edge holds a request for 30 seconds, and waits 60 for a program.
const ANSWER_TIME_MAX: Duration = Duration::from_secs(90);

#[derive(Debug)]
pub(crate) struct Response {
    pub(crate) status: u16,
    pub(crate) body: Vec<u8>,
}

impl Response {
    /// Returns the body if the status is 200.
    pub(crate) fn success(self) -> Result<Vec<u8>> {
        if self.status == 200 { Ok(self.body) } else { Err(BadStatus(self.status).into()) }
    }
}

/// The edge has answered with another status than 200.
#[derive(Debug)]
pub(crate) struct BadStatus(u16);

impl fmt::Display for BadStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "status {}", self.0)
    }
}

impl std::error::Error for BadStatus {}

/// A client of one host at one node. Its thread must be in the network of the switch.
#[derive(Debug)]
pub(crate) struct Browser {
    node: usize,
    host: String,
    connection: Option<BufReader<TcpStream>>,
}

impl Browser {
    pub(crate) fn new(node: usize, host: String) -> Self {
        Self { node, host, connection: None }
    }

    pub(crate) fn get(&mut self, path: &str) -> Result<Response> {
        self.request("GET", path, &[])
    }

    /// Sends a request once. After an error, the next request opens a new connection.
    pub(crate) fn request(&mut self, method: &str, path: &str, body: &[u8]) -> Result<Response> {
        let mut connection = match self.connection.take() {
            Some(open) => open,
            None => BufReader::new(connect(address(self.node), 80, ANSWER_TIME_MAX)?),
        };
        let head = format!("{method} {path} HTTP/1.1\r\nHost: {}\r\nContent-Length: {}\r\n\r\n", self.host, body.len());
        connection.get_mut().write_all(&[head.as_bytes(), body].concat())?;
        let status = line(&mut connection)?.split(' ').nth(1).ok_or("the answer has no status")?.parse()?;
        let (mut length, mut stays_open) = (None, true);
        while let Some((name, value)) = line(&mut connection)?.to_lowercase().split_once(':') {
            match name {
                "content-length" => length = Some(value.trim().parse()?),
                "connection" => stays_open = value.trim() != "close",
                _ => {}
            }
        }
        let mut body = vec![0; length.ok_or_else(|| format!("status {status} without a length"))?];
        connection.read_exact(&mut body)?;
        if stays_open {
            self.connection = Some(connection);
        }
        Ok(Response { status, body })
    }
}

fn line(connection: &mut impl BufRead) -> Result<String> {
    let mut line = String::new();
    connection.read_line(&mut line).map_err(|error| format!("read the answer: {error}"))?;
    if line.ends_with('\n') { Ok(line) } else { Err("the connection was closed".into()) }
}
