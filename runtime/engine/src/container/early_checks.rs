//! Decides when a starting task gets an additional health check, so that it need not wait a whole
//! interval for its traffic. Only the success of such a check counts.

use std::fs::File;
use std::io::Read;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

const PAUSE_MIN: Duration = Duration::from_millis(250);
const PAUSE_MAX: Duration = Duration::from_secs(5);

/// The rest of a longer table of sockets is ignored. The TCP tables begin with the listeners.
const TABLE_BYTES_MAX: u64 = 64 << 10;

/// The address of Skep's name server in each container.
const NAME_SERVER: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 11);

/// Returns the time until the next early check. It grows, so that a slow start costs few checks.
pub(super) fn pause(since_start: Duration) -> Duration {
    (since_start / 4).clamp(PAUSE_MIN, PAUSE_MAX)
}

/// Returns whether the container of this process runs a server that other containers cannot reach.
/// The images of PostgreSQL, MySQL and MongoDB set up their data with such a server. It passes the
/// usual health checks, so an early check would start the clients of the database too soon.
pub(super) async fn is_setting_up(pid: u32) -> bool {
    let read = move |name: &str| {
        let mut bytes = Vec::new();
        let file = File::open(format!("/proc/{pid}/net/{name}"));
        let _ = file.and_then(|file| file.take(TABLE_BYTES_MAX).read_to_end(&mut bytes));
        String::from_utf8_lossy(&bytes).into_owned()
    };
    let look = move || listens_only_locally(&(read("tcp") + &read("tcp6")), &read("unix"));
    tokio::task::spawn_blocking(look).await.unwrap_or(false)
}

/// Reads the kernel's tables of sockets. *Source:* proc_net(5).
fn listens_only_locally(tcp: &str, unix: &str) -> bool {
    const TCP_LISTEN: &str = "0A";
    const UNIX_ACCEPTS: &str = "00010000";
    let has_state = |line: &str, state: &str| line.split_whitespace().nth(3) == Some(state);
    let listeners = tcp.lines().filter(|line| has_state(line, TCP_LISTEN)).filter_map(local_address);
    let addresses: Vec<IpAddr> = listeners.filter(|address| *address != NAME_SERVER).collect();
    let listens = !addresses.is_empty() || unix.lines().any(|line| has_state(line, UNIX_ACCEPTS));
    listens && addresses.iter().all(IpAddr::is_loopback)
}

/// Returns the local address in a line of a TCP table. The kernel prints it as native 32-bit words.
fn local_address(line: &str) -> Option<IpAddr> {
    let (digits, _) = line.split_whitespace().nth(1)?.split_once(':')?;
    let mut bytes = Vec::new();
    for at in (0..digits.len()).step_by(8) {
        bytes.extend(u32::from_str_radix(digits.get(at..at + 8)?, 16).ok()?.to_ne_bytes());
    }
    match <[u8; 4]>::try_from(bytes.as_slice()) {
        Ok(ipv4) => Some(ipv4.into()),
        Err(_) => Some(Ipv6Addr::from(<[u8; 16]>::try_from(bytes).ok()?).to_canonical()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn server_that_only_its_container_can_reach_is_setting_up() {
        let socket = "0: 00000002 00000000 00010000 0001 01 7 /run/postgresql/.s.PGSQL.5432";
        let table = [
            ("0: 0B00007F:0035 0:0 0A", "", false),
            ("0: 0B00007F:0035 0:0 0A", socket, true),
            ("0: 00000000:1538 0:0 0A", socket, false),
            ("0: 0200000A:9000 0:0 01", socket, true),
            ("0: 0100007F:6989 0:0 0A", "", true),
            ("0: 00000000000000000000000001000000:6989 0:0 0A", "", true),
            ("0: 00000000000000000000000000000000:6989 0:0 0A", socket, false),
        ];
        for (tcp, unix, expected) in table {
            assert_eq!(listens_only_locally(tcp, unix), expected, "{tcp} {unix}");
        }
    }
}
