//! Reads the history that a release wrote: the diary, sealed and live lines, and failed requests.
//!
//! Each question has absolute times, so it has the same answer on each day.

use super::SINCE_0_4;
use super::machine::{open, unlock, wait_for_rows};
use super::stored::assert_same_answers;
use crate::support::{TestNetwork, can_run};

#[test]
fn history_of_a_release_gives_the_same_answers() {
    if !can_run() {
        return;
    }
    for release in SINCE_0_4 {
        let network = TestNetwork::new();
        let Some(mut machine) = open(&network, release) else { return };
        for is_first_start in [true, false] {
            if !is_first_start {
                machine.stop();
                machine.start();
                unlock(&machine, release);
            }
            // The command needs the session of the node, which also carries the questions.
            wait_for_rows(&machine, "ledger_books", "/pages", "the last rows");
            assert_same_answers(&machine, release, "history.txt");
        }
    }
}
