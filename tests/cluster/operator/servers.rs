//! The database servers. The test finds them through the kernel, and does not rely on Skep's reports.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, BufReader, Read, Write};
use std::net::TcpStream;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use super::site::connect_from;
use crate::support::{Machine, SOON};

/// Pause between two searches for a second writer.
const WATCH_PAUSE: Duration = Duration::from_millis(50);

/// Tells the test which server a container runs. Like a real database, a server also starts without a mount.
const INTRODUCTION: &str = r#"[ -d /data ] || busybox mkdir /data
echo "$DATABASE $REVISION $SKEP_TASK" >/operator-task"#;

/// Needs a moment to stop, as a real database does. So the test sees a successor that starts too early.
const FILE_SERVER: &str = ": >>/data/rows; trap 'sleep 0.3; exit 0' TERM; sleep 1000000 & wait";

/// Creates a database if there is none, as the official image does. A power loss of a test machine
/// keeps the page cache, so nothing needs a sync.
const POSTGRES_SERVER: &str = "if [ ! -e /data/main ]; then
  chown postgres: /data
  busybox rm -rf /data/new
  su postgres -c 'initdb --no-sync --wal-segsize=1 --auth=trust /data/new'
  echo 'CREATE TABLE rows (id bigint)' | su postgres -c 'postgres --single -F -D /data/new postgres'
  busybox mv /data/new /data/main
fi
exec su postgres -c 'exec postgres -F -D /data/main -h 127.0.0.1 -k /tmp'";

/// The program of the databases.
#[derive(Clone, Copy, Debug)]
pub(super) enum Engine {
    /// A file with one line for each row, in a container with busybox.
    File,
    Postgres,
}

impl Engine {
    /// Returns the shell script of a server.
    pub(super) fn script(self) -> String {
        format!("{INTRODUCTION}\n{}", if let Self::File = self { FILE_SERVER } else { POSTGRES_SERVER })
    }

    /// Stores the image `database` on a machine.
    pub(super) fn import(self, machine: &Machine) {
        let Self::Postgres = self else { return machine.import_busybox("database") };
        let images = concat!(env!("CARGO_MANIFEST_DIR"), "/target/operator");
        let mut prepare = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/endurance/prepare"));
        assert!(prepare.args([images, "postgres"]).stdin(Stdio::null()).status().unwrap().success());
        machine.skep(&["image", "import", &format!("{images}/postgres.tar"), "database"]).ok();
    }

    /// Returns all rows of a server. Fails while the server starts or stops.
    pub(super) fn rows(self, server: &Server) -> io::Result<BTreeSet<u64>> {
        let rows = match self {
            Self::File => fs::read_to_string(server.path("data/rows"))?.lines().map(str::to_owned).collect(),
            Self::Postgres => server.sql("SELECT id FROM rows")?,
        };
        Ok(rows.iter().map(|row| row.parse().unwrap()).collect())
    }

    /// Stores a row. Returns `Ok` only if the server has acknowledged it.
    pub(super) fn insert(self, server: &Server, row: u64) -> io::Result<()> {
        match self {
            Self::File => writeln!(File::options().append(true).open(server.path("data/rows"))?, "{row}"),
            Self::Postgres => server.sql(&format!("INSERT INTO rows VALUES ({row})")).map(drop),
        }
    }
}

/// A running container of a database.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Server {
    /// Index of its machine.
    pub(super) node: usize,
    pub(super) database: String,
    /// The number of the deploy that has defined it.
    pub(super) revision: u64,
    /// Its name, as `SERVICE.SLOT.ID`.
    pub(super) task: String,
    /// Device and inode of its data.
    directory: (u64, u64),
    pid: u32,
}

impl Server {
    /// Returns the server to which a process belongs.
    fn of_process(node: usize, pid: u32) -> Option<Self> {
        let introduction = fs::read_to_string(format!("/proc/{pid}/root/operator-task")).ok()?;
        let [database, revision, task] = introduction.strip_suffix('\n')?.split(' ').collect::<Vec<_>>()[..] else {
            return None;
        };
        let data = fs::metadata(format!("/proc/{pid}/root/data")).ok()?;
        let (database, revision, task) = (database.to_owned(), revision.parse().ok()?, task.to_owned());
        Some(Self { node, database, revision, task, directory: (data.dev(), data.ino()), pid })
    }

    /// Returns whether it is the first replica, which has the rows. A second one has a copy of its own.
    pub(super) fn is_first(&self) -> bool {
        self.task.split('.').nth(1) == Some("1")
    }

    pub(super) fn belongs_to(&self, service: &str) -> bool {
        self.task.split('.').next() == Some(service)
    }

    fn path(&self, name: &str) -> String {
        format!("/proc/{}/root/{name}", self.pid)
    }

    /// Runs a statement, and returns the only column of its result.
    /// *Source:* the manual of PostgreSQL, "Frontend/Backend Protocol".
    fn sql(&self, statement: &str) -> io::Result<Vec<String>> {
        let network = format!("/proc/{}/ns/net", self.pid);
        let mut stream = BufReader::new(connect_from(Path::new(&network), "127.0.0.1:5432", SOON)?);
        exchange(&mut stream, b"", b"\0\x03\0\0user\0postgres\0\0")?;
        exchange(&mut stream, b"Q", format!("{statement}\0").as_bytes())
    }
}

/// Sends a message to PostgreSQL. Returns the rows that arrive until the server is ready again.
fn exchange(stream: &mut BufReader<TcpStream>, kind: &[u8], body: &[u8]) -> io::Result<Vec<String>> {
    let length = u32::try_from(body.len() + 4).unwrap().to_be_bytes();
    stream.get_mut().write_all(&[kind, &length, body].concat())?;
    let mut rows = Vec::new();
    loop {
        let mut head = [0; 5];
        stream.read_exact(&mut head)?;
        let [kind, length @ ..] = head;
        let mut body = vec![0; u32::from_be_bytes(length) as usize - 4];
        stream.read_exact(&mut body)?;
        match kind {
            b'D' => rows.push(String::from_utf8_lossy(&body[6..]).into_owned()),
            b'E' => return Err(io::Error::other(String::from_utf8_lossy(&body).replace('\0', " "))),
            b'Z' => return Ok(rows),
            _ => {}
        }
    }
}

/// Returns the servers on the machines with these parent cgroups.
pub(super) fn running(cgroups: &[PathBuf]) -> Vec<Server> {
    let server = |node, container: &Path| {
        let processes = fs::read_to_string(container.join("cgroup.procs")).ok()?;
        processes.lines().find_map(|pid| Server::of_process(node, pid.parse().ok()?))
    };
    let mut servers = Vec::new();
    for (node, parent) in cgroups.iter().enumerate() {
        servers.extend(fs::read_dir(parent).into_iter().flatten().flatten().filter_map(|it| server(node, &it.path())));
    }
    servers
}

/// Records the first two servers that use one directory, or that both are the first replica of a
/// database. It also looks while a command runs, because a short overlap can destroy a database.
pub(super) fn watch_for_second_writer(cgroups: &[PathBuf], found: &OnceLock<String>, is_done: &AtomicBool) {
    while !is_done.load(Ordering::Relaxed) {
        let servers = running(cgroups);
        for (index, one) in servers.iter().enumerate() {
            let is_rival = |other: &&Server| {
                one.directory == other.directory
                    || (one.database == other.database && one.is_first() && other.is_first())
            };
            // The first server may have ended before the search has reached the second one.
            if let Some(other) = servers[index + 1..].iter().find(is_rival)
                && Server::of_process(one.node, one.pid).as_ref() == Some(one)
            {
                found.get_or_init(|| format!("{one:?} and {other:?}"));
            }
        }
        thread::sleep(WATCH_PAUSE);
    }
}
