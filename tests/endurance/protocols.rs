//! Minimal clients for DNS, HTTP and the databases, and the name server outside the swarm.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Ipv4Addr, TcpStream, UdpSocket};
use std::time::Duration;

use crate::Result;

/// Time limit for a connection, and for a web page. TCP can repeat a lost packet twice in this time.
const ANSWER_TIME_MAX: Duration = Duration::from_secs(4);

/// Time limit for the answer of a database, which waits for a disk that other programs use too.
const WRITE_TIME_MAX: Duration = Duration::from_secs(10);

/// A lookup sends its question this many times, and waits for [`LOOKUP_PAUSE`] after each.
const LOOKUP_ATTEMPTS: usize = 2;
const LOOKUP_PAUSE: Duration = Duration::from_secs(2);

/// The outside name server answers all names that end with this domain, with this address.
pub(crate) const OUTSIDE_DOMAIN: &str = "outside.test";
pub(crate) const OUTSIDE_ANSWER: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 1);

const PASSWORD: &str = include_str!("password.txt");

/// Returns a name as it is written in a DNS question, with the type A and the class IN.
/// *Source:* RFC 1035, section 4.1.
fn question(name: &str) -> Vec<u8> {
    let mut bytes = Vec::new();
    for label in name.split('.') {
        bytes.push(u8::try_from(label.len()).unwrap());
        bytes.extend(label.bytes());
    }
    bytes.extend([0, 0, 1, 0, 1]);
    bytes
}

/// Returns the address of a name, from the name server of the container. Like the resolvers of C
/// libraries, it repeats a question without an answer, but accepts the denial of a name.
pub(crate) fn resolve(name: &str) -> Result<Ipv4Addr> {
    let query = [&[0, 1, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0], &question(name)[..]].concat();
    let (socket, mut answer) = (UdpSocket::bind("127.0.0.1:0")?, [0; 512]);
    socket.set_read_timeout(Some(LOOKUP_PAUSE))?;
    let mut failure = String::from("no answer");
    for _ in 0..LOOKUP_ATTEMPTS {
        socket.send_to(&query, "127.0.0.11:53").map_err(|error| format!("lookup: {error}"))?;
        let Ok(length) = socket.recv(&mut answer) else { continue };
        match (answer[3] & 0xf, answer[7], answer[..length].last_chunk::<4>()) {
            (0, 1, Some(address)) => return Ok(Ipv4Addr::from(*address)),
            (0, count, _) => return Err(format!("lookup: {count} addresses").into()),
            (3, ..) => return Err("lookup: NXDOMAIN".into()),
            (code, ..) => failure = format!("response code {code}"),
        }
    }
    Err(format!("lookup: {failure}").into())
}

/// Answers one question as the outside name server. Returns early if the socket times out.
pub(crate) fn answer_question(socket: &UdpSocket) {
    let mut buffer = [0; 512];
    let Ok((length @ 12.., client)) = socket.recv_from(&mut buffer) else { return };
    let Some(name_length) = buffer[12..length].iter().position(|byte| *byte == 0) else { return };
    let Some(asked) = buffer.get(12..12 + name_length + 5) else { return };
    let is_known = asked.ends_with(&question(OUTSIDE_DOMAIN));
    let (code, count) = if is_known { (0, 1) } else { (3, 0) };
    let mut answer = [&buffer[..2], &[0x81, 0x80 | code, 0, 1, 0, count, 0, 0, 0, 0], asked].concat();
    if is_known {
        answer.extend([0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 0, 0, 4]);
        answer.extend(OUTSIDE_ANSWER.octets());
    }
    let _ = socket.send_to(&answer, client);
}

pub(crate) fn connect(address: Ipv4Addr, port: u16, answer_time_max: Duration) -> Result<TcpStream> {
    let stream = TcpStream::connect_timeout(&(address, port).into(), ANSWER_TIME_MAX)
        .map_err(|error| format!("connect to {address}:{port}: {error}"))?;
    stream.set_read_timeout(Some(answer_time_max))?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

/// Requests the web page over a new connection, and checks it.
pub(crate) fn get_page(address: Ipv4Addr, port: u16) -> Result<()> {
    let (mut stream, mut page) = (connect(address, port, ANSWER_TIME_MAX)?, String::new());
    stream.write_all(b"GET / HTTP/1.0\r\n\r\n")?;
    stream.read_to_string(&mut page).map_err(|error| format!("read the page: {error}"))?;
    if page.ends_with("\r\n\r\nwelcome\n") { Ok(()) } else { Err(format!("wrong page: {page:?}").into()) }
}

/// A database that stores numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Database {
    Postgres,
    Redis,
    /// The shell script in `compose-busybox.yaml`.
    Journal,
}

impl Database {
    /// Returns the name of its service, its image and its volume in the Compose file.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Postgres => "postgres",
            Self::Redis => "redis",
            Self::Journal => "journal",
        }
    }

    /// Looks the database up, connects, and logs in.
    pub(crate) fn connect(self) -> Result<DatabaseSession> {
        let port = match self {
            Self::Postgres => 5432,
            Self::Redis => 6379,
            Self::Journal => 7000,
        };
        let stream = BufReader::new(connect(resolve(self.name())?, port, WRITE_TIME_MAX)?);
        let mut session = DatabaseSession { database: self, stream };
        match self {
            Self::Postgres => {
                session.postgres(b"", b"\0\x03\0\0user\0postgres\0\0", b'R')?;
                session.postgres(b"p", format!("{PASSWORD}\0").as_bytes(), b'Z')?;
            }
            Self::Redis => drop(session.redis(&format!("AUTH {PASSWORD}"))?),
            Self::Journal => session.send(format!("{PASSWORD}\n").as_bytes())?,
        }
        Ok(session)
    }
}

/// An open connection to a database.
#[derive(Debug)]
pub(crate) struct DatabaseSession {
    database: Database,
    pub(crate) stream: BufReader<TcpStream>,
}

impl DatabaseSession {
    /// Stores a number. Returns `Ok` only if the database has acknowledged it.
    pub(crate) fn write(&mut self, id: u64) -> Result<()> {
        match self.database {
            Database::Postgres => self.sql(&format!("INSERT INTO writes VALUES ({id})")),
            Database::Redis => self.redis(&format!("RPUSH writes {id}")),
            Database::Journal => self.journal(&id.to_string()),
        }
        .map(drop)
    }

    /// Returns all stored numbers.
    pub(crate) fn read_all(&mut self) -> Result<Vec<u64>> {
        let rows = match self.database {
            Database::Postgres => self.sql("SELECT id FROM writes"),
            Database::Redis => self.redis("LRANGE writes 0 -1"),
            Database::Journal => self.journal("all"),
        };
        rows?.iter().map(|row| Ok(row.parse()?)).collect()
    }

    fn send(&mut self, bytes: &[u8]) -> Result<()> {
        Ok(self.stream.get_mut().write_all(bytes)?)
    }

    fn line(&mut self) -> Result<String> {
        let mut line = String::new();
        self.stream.read_line(&mut line).map_err(|error| format!("read the answer: {error}"))?;
        if line.ends_with('\n') { Ok(line.trim_end().to_owned()) } else { Err("the connection was closed".into()) }
    }

    fn journal(&mut self, request: &str) -> Result<Vec<String>> {
        self.send(format!("{request}\n").as_bytes())?;
        std::iter::repeat_with(|| self.line()).take_while(|line| !matches!(line.as_deref(), Ok("done"))).collect()
    }

    /// Sends an inline command. Returns the elements if the answer is an array.
    fn redis(&mut self, command: &str) -> Result<Vec<String>> {
        self.send(format!("{command}\r\n").as_bytes())?;
        let first = self.line()?;
        match first.split_at_checked(1) {
            Some(("+" | ":", _)) => Ok(Vec::new()),
            // Each element has a line with its length, and a line with its text.
            Some(("*", count)) => (0..count.parse::<usize>()?).map(|_| self.line().and_then(|_| self.line())).collect(),
            _ => Err(first.into()),
        }
    }

    /// Runs a query in PostgreSQL. Returns the rows, which must have one column.
    pub(crate) fn sql(&mut self, query: &str) -> Result<Vec<String>> {
        self.postgres(b"Q", format!("{query}\0").as_bytes(), b'Z')
    }

    /// Sends a message, and waits for no answer.
    pub(crate) fn send_to_postgres(&mut self, kind: &[u8], body: &[u8]) -> Result<()> {
        self.send(&[kind, &u32::try_from(body.len() + 4)?.to_be_bytes(), body].concat())
    }

    /// Sends a message, and reads messages up to one of the type `last`. Returns the rows, which must
    /// have one column.
    pub(crate) fn postgres(&mut self, kind: &[u8], body: &[u8], last: u8) -> Result<Vec<String>> {
        self.send_to_postgres(kind, body)?;
        let mut rows = Vec::new();
        loop {
            let mut head = [0; 5];
            self.stream.read_exact(&mut head).map_err(|error| format!("read the answer: {error}"))?;
            let [kind, length @ ..] = head;
            let mut body = vec![0; usize::try_from(u32::from_be_bytes(length))?.saturating_sub(4)];
            self.stream.read_exact(&mut body)?;
            match kind {
                b'E' => return Err(String::from_utf8_lossy(&body).replace('\0', " ").into()),
                // A row begins with the number of its columns and the length of the first one.
                b'D' => rows.push(String::from_utf8(body.split_off(6))?),
                _ if kind == last => return Ok(rows),
                _ => {}
            }
        }
    }
}
