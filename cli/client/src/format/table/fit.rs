//! Makes the default table narrower until it fits the terminal. Otherwise the terminal would break
//! a wide row into two lines.

use super::tabs::align_tightly;
use crate::format::units::ellipsis;

/// A way to make the table narrower.
#[derive(Clone, Copy, Debug)]
enum NarrowingStep {
    /// Removes a column.
    Drop(&'static str),
    /// Cuts the cells of a column to this many characters.
    Cut(&'static str, usize),
    /// Truncates ids to this many characters. The short ids are still usable, because commands
    /// accept a prefix of an id.
    Shorten(usize),
}

/// The steps that make the table narrower, in order. They are applied one by one until the table
/// fits. With `--format` or `--no-trunc`, no step is applied.
const STEPS: [NarrowingStep; 14] = [
    NarrowingStep::Shorten(12),
    NarrowingStep::Drop("Command"),
    NarrowingStep::Drop("RunningFor"),
    NarrowingStep::Drop("EngineVersion"),
    NarrowingStep::Cut("Image", 20),
    NarrowingStep::Cut("Names", 24),
    NarrowingStep::Drop("DesiredState"),
    NarrowingStep::Drop("Image"),
    NarrowingStep::Shorten(8),
    NarrowingStep::Drop("Mode"),
    NarrowingStep::Cut("Node", 12),
    NarrowingStep::Cut("Hostname", 16),
    NarrowingStep::Cut("Name", 24),
    NarrowingStep::Drop("Ports"),
];

/// The columns, each with the name of its field. The first cell of a column is its header.
pub(super) type Columns = Vec<(&'static str, Vec<String>)>;

/// Returns the table with lines of at most `width` characters. Removes and shortens columns if
/// necessary.
pub(super) fn fitted(mut columns: Columns, width: usize) -> String {
    // Remove the columns that are empty.
    columns.retain(|(_, cells)| cells.len() <= 1 || cells.iter().skip(1).any(|cell| !cell.is_empty()));
    for step in STEPS {
        if lines(&columns).lines().all(|line| line.chars().count() <= width) {
            break;
        }
        take(&mut columns, step);
    }
    lines(&columns).lines().map(|line| ellipsis(line, width) + "\n").collect()
}

fn lines(columns: &Columns) -> String {
    let rows = columns.iter().map(|(_, cells)| cells.len()).max().unwrap_or(0);
    let row = |row: usize| columns.iter().filter_map(|(_, cells)| cells.get(row).cloned()).collect();
    align_tightly(&(0..rows).map(row).collect::<Vec<Vec<String>>>())
}

fn take(columns: &mut Columns, step: NarrowingStep) {
    let change = |columns: &mut Columns, wanted: &str, cut: &dyn Fn(&str) -> String| {
        let cells = columns.iter_mut().filter(|(field, _)| *field == wanted).flat_map(|(_, cells)| cells);
        cells.for_each(|cell| *cell = cut(cell));
    };
    match step {
        NarrowingStep::Drop(wanted) => columns.retain(|(field, _)| *field != wanted),
        NarrowingStep::Cut(wanted, most) => change(columns, wanted, &|cell| ellipsis(cell, most)),
        NarrowingStep::Shorten(most) => change(columns, "ID", &|cell| shortened(cell, most)),
    }
}

/// Shortens the id in a cell, but keeps the `*` that marks the local node. A cell with upper-case
/// letters is the column header, and stays unchanged.
fn shortened(cell: &str, most: usize) -> String {
    let (id, mark) = cell.split_once(' ').unwrap_or((cell, ""));
    if id.chars().any(|letter| letter.is_ascii_uppercase()) {
        return cell.to_owned();
    }
    let id: String = id.chars().take(most).collect();
    if mark.is_empty() { id } else { format!("{id} {mark}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn columns(all: &[(&'static str, &[&str])]) -> Columns {
        all.iter().map(|(field, cells)| (*field, cells.iter().map(|cell| (*cell).to_owned()).collect())).collect()
    }

    #[test]
    fn node_table_fits_in_a_terminal_of_eighty_characters() {
        let nodes = columns(&[
            ("ID", &["ID", "sozjy3nmfrieacm2pbgj41ek3 *", "m40eg47ij2yasozjy3nmfriea"]),
            ("Hostname", &["HOSTNAME", "node-1", "node-2"]),
            ("Status", &["STATUS", "Ready", "Disconnected"]),
            ("Availability", &["AVAILABILITY", "Active", "Active"]),
            ("ManagerStatus", &["MANAGER STATUS", "Leader", ""]),
            ("EngineVersion", &["ENGINE VERSION", "0.1.0", "0.1.0"]),
        ]);
        let wanted = "ID              HOSTNAME  STATUS        AVAILABILITY  MANAGER STATUS\n\
                      sozjy3nmfrie *  node-1    Ready         Active        Leader\n\
                      m40eg47ij2ya    node-2    Disconnected  Active        \n";
        assert_eq!(fitted(nodes, 80), wanted);
    }

    #[test]
    fn task_table_keeps_the_error_column_in_a_narrow_terminal() {
        let tasks = || {
            columns(&[
                ("ID", &["ID", "sozjy3nmfrie"]),
                ("Name", &["NAME", " \\_ web.1"]),
                ("Image", &["IMAGE", "busybox:latest"]),
                ("Node", &["NODE", "node-1"]),
                ("DesiredState", &["DESIRED STATE", "Shutdown"]),
                ("CurrentState", &["CURRENT STATE", "Failed 5 minutes ago"]),
                ("Error", &["ERROR", "\"task: non-zero exit (1)\""]),
                ("Ports", &["PORTS", ""]),
            ])
        };
        let text = fitted(tasks(), 80);
        assert!(text.contains("\"task: non-zero exit (1)\"") && text.contains("web.1"), "{text}");
        for width in [1, 10, 40, 80, 200] {
            assert!(fitted(tasks(), width).lines().all(|line| line.chars().count() <= width), "{width}");
        }
    }
}
