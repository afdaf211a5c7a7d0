//! Formats the ports of a container for the column `PORTS` of `skep ps`. This file does no I/O.

use skep_wire::bodies::PortSummary;

/// Returns the ports as `0.0.0.0:8080->80/tcp, 81/tcp`. Consecutive ports are shown as a range.
pub(super) fn port_text(ports: &[PortSummary]) -> String {
    let mut sorted: Vec<&PortSummary> = ports.iter().collect();
    sorted.sort_by_key(|port| (&port.ip, &port.r#type, port.private_port, port.public_port));
    let mut runs: Vec<&[&PortSummary]> = sorted.chunk_by(|left, right| follows(left, right)).collect();
    runs.sort_by_key(|run| run.first().map(|port| (port.private_port, &port.ip)));
    runs.into_iter().filter_map(run_text).collect::<Vec<_>>().join(", ")
}

/// Returns the port on the machine, or 0 if the port is not published.
fn public_port(port: &PortSummary) -> u16 {
    port.public_port.unwrap_or_default()
}

fn follows(left: &PortSummary, right: &PortSummary) -> bool {
    let is_next = |left: u16, right: u16| left.checked_add(1) == Some(right);
    (&left.ip, &left.r#type) == (&right.ip, &right.r#type)
        && is_next(left.private_port, right.private_port)
        && (is_next(public_port(left), public_port(right)) || (public_port(left), public_port(right)) == (0, 0))
}

fn run_text(run: &[&PortSummary]) -> Option<String> {
    let (first, last) = (run.first()?, run.last()?);
    let range = |from: u16, to: u16| if from == to { from.to_string() } else { format!("{from}-{to}") };
    let inside = format!("{}/{}", range(first.private_port, last.private_port), first.r#type);
    if public_port(first) == 0 {
        return Some(inside);
    }
    let ip = first.ip.as_deref().unwrap_or_default();
    let address = if ip.contains(':') { format!("[{ip}]") } else { ip.to_owned() };
    Some(format!("{address}:{}->{inside}", range(public_port(first), public_port(last))))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn port(ip: &str, public_port: u16, private_port: u16) -> PortSummary {
        let (ip, public_port) = (public_port != 0).then(|| (ip.to_owned(), public_port)).unzip();
        PortSummary { private_port, ip, public_port, r#type: "tcp".into() }
    }

    #[test]
    fn port_column_looks_the_same_as_in_docker() {
        let both = [port("0.0.0.0", 18080, 80), port("::", 18080, 80), port("", 0, 81)];
        assert_eq!(port_text(&both), "0.0.0.0:18080->80/tcp, [::]:18080->80/tcp, 81/tcp");
        let range = [port("::", 8001, 81), port("::", 8000, 80), port("", 0, 90), port("", 0, 91), port("::", 9, 82)];
        assert_eq!(port_text(&range), "[::]:8000-8001->80-81/tcp, [::]:9->82/tcp, 90-91/tcp");
        assert_eq!(port_text(&[]), "");
    }
}
