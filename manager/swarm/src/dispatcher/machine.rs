//! Tells a node that returns from a second machine with a copy of the node's disk.
//!
//! Both have the same key, so no message proves anything. The only fact is that the machine with the
//! session goes on sending after the other one has called. After a reboot, the old session is silent.

use std::net::IpAddr;
use std::time::Duration;

use skep_proto::model::Moment;

/// The messages of this time after a call do not count. They may have waited in a buffer since before
/// a reboot.
const BUFFERED_FOR: Duration = Duration::from_secs(1);

/// The machine at the other end of a stream.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct CallingMachine {
    /// Differs between two machines, and after each boot. Empty for the agents of 0.2.0 and earlier.
    pub(super) id: String,
    pub(super) address: Option<IpAddr>,
}

impl CallingMachine {
    /// Returns whether a stream of this machine may replace the session of `other` at once.
    pub(super) fn is_same_as(&self, other: &Self) -> bool {
        if self.id.is_empty() || other.id.is_empty() { self.address == other.address } else { self.id == other.id }
    }
}

/// Returns whether a session's last message proves that its machine runs beside one that has called.
pub(super) fn runs_beside(last_message: Moment, called_at: Moment) -> bool {
    last_message > called_at + BUFFERED_FOR
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn machine_is_known_by_its_id_and_else_by_its_address() {
        let machine = |id: &str, host| CallingMachine { id: id.to_owned(), address: Some([10, 0, 0, host].into()) };
        for (caller, holder, expected, case) in [
            (machine("a", 1), machine("a", 1), true, "restarted daemon"),
            (machine("a", 2), machine("a", 1), true, "new address"),
            (machine("b", 1), machine("a", 1), false, "reboot, or a copy behind the same router"),
            (machine("a", 1), machine("", 1), true, "upgraded daemon"),
            (machine("", 2), machine("", 1), false, "copy of an older version"),
        ] {
            assert_eq!(caller.is_same_as(&holder), expected, "{case}");
        }
    }

    #[test]
    fn only_a_message_well_after_the_call_proves_a_second_machine() {
        let heard = [0, 4_000, 6_000, 6_001];
        assert_eq!(heard.map(|at| runs_beside(Moment(at), Moment(5_000))), [false, false, false, true]);
    }
}
