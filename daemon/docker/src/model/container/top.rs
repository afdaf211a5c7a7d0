//! The table of processes for `docker top`. Docker runs the program `ps` with the options of the
//! user. Skep reads the processes itself, and supports the most common of these options.

use std::collections::BTreeMap;

use jiff::Timestamp;
use jiff::tz::TimeZone;
use skep_runtime::container::ProcessInfo;
use skep_wire::bodies::ProcessTable;

use crate::error::HttpError;

/// The facts about the machine that the table needs.
#[derive(Clone, Debug)]
pub(crate) struct TopContext {
    /// Names of the machine's users by their ids.
    pub(crate) users: BTreeMap<u32, String>,
    pub(crate) time_zone: TimeZone,
    /// Current time in Unix milliseconds.
    pub(crate) now_ms: u64,
    pub(crate) memory_bytes: u64,
}

/// A column of the table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ProcessColumn {
    User,
    UserId,
    Pid,
    Parent,
    /// CPU usage since the start of the process, in percent.
    Cpu,
    /// Like [`Self::Cpu`], but as a whole number. `ps -f` calls this column `C`.
    CpuShort,
    Memory,
    Virtual,
    Resident,
    Terminal,
    State,
    Start,
    Elapsed,
    Time,
    Command,
    /// The name of the program, without its path and its arguments.
    Program,
}

/// The column names that `ps -o` accepts, each with the default title of the column.
const NAMED: [(&str, &str, ProcessColumn); 33] = [
    ("user", "USER", ProcessColumn::User),
    ("euser", "EUSER", ProcessColumn::User),
    ("uname", "USER", ProcessColumn::User),
    ("uid", "UID", ProcessColumn::UserId),
    ("euid", "EUID", ProcessColumn::UserId),
    ("pid", "PID", ProcessColumn::Pid),
    ("ppid", "PPID", ProcessColumn::Parent),
    ("%cpu", "%CPU", ProcessColumn::Cpu),
    ("pcpu", "%CPU", ProcessColumn::Cpu),
    ("c", "C", ProcessColumn::CpuShort),
    ("%mem", "%MEM", ProcessColumn::Memory),
    ("pmem", "%MEM", ProcessColumn::Memory),
    ("vsz", "VSZ", ProcessColumn::Virtual),
    ("vsize", "VSZ", ProcessColumn::Virtual),
    ("rss", "RSS", ProcessColumn::Resident),
    ("rssize", "RSS", ProcessColumn::Resident),
    ("tty", "TT", ProcessColumn::Terminal),
    ("tt", "TT", ProcessColumn::Terminal),
    ("tname", "TTY", ProcessColumn::Terminal),
    ("stat", "STAT", ProcessColumn::State),
    ("state", "S", ProcessColumn::State),
    ("s", "S", ProcessColumn::State),
    ("start", "START", ProcessColumn::Start),
    ("stime", "STIME", ProcessColumn::Start),
    ("start_time", "START", ProcessColumn::Start),
    ("etime", "ELAPSED", ProcessColumn::Elapsed),
    ("time", "TIME", ProcessColumn::Time),
    ("cputime", "TIME", ProcessColumn::Time),
    ("cmd", "CMD", ProcessColumn::Command),
    ("args", "COMMAND", ProcessColumn::Command),
    ("command", "COMMAND", ProcessColumn::Command),
    ("comm", "COMMAND", ProcessColumn::Program),
    ("ucmd", "CMD", ProcessColumn::Program),
];

/// The columns of `ps -f`.
const FULL: &str = "user=UID,pid,ppid,c,stime,tname,time,cmd";

/// The columns of `ps u`.
const USERS: &str = "user,pid,%cpu,%mem,vsz,rss,tname,stat,start,time,command";

/// The columns of `ps` without options.
const SHORT: &str = "pid,tname,time,cmd";

/// Returns the columns that the given `ps` options select, with their titles.
fn columns(arguments: &str) -> Result<Vec<(String, ProcessColumn)>, HttpError> {
    let (mut named, mut preset) = (Vec::new(), None);
    let mut words = arguments.split_whitespace();
    while let Some(word) = words.next() {
        let letters = word.strip_prefix('-').unwrap_or(word);
        let has_dash = word.starts_with('-');
        let (flags, list) = match letters.split_once('o') {
            Some((flags, "")) => (flags, Some(words.next().ok_or_else(|| unknown(word))?)),
            Some((flags, list)) => (flags, Some(list)),
            None => (letters, None),
        };
        for flag in flags.chars() {
            match flag {
                'f' if has_dash => preset = Some(FULL),
                'u' if !has_dash => preset = Some(USERS),
                // These `ps` options do not change the columns. They only select processes or allow
                // longer lines.
                'e' | 'A' | 'a' | 'x' | 'w' => {}
                _ => return Err(unknown(word)),
            }
        }
        for name in list.into_iter().flat_map(|list| list.split(',')) {
            named.push(named_column(name)?);
        }
    }
    if named.is_empty() {
        let preset = preset.unwrap_or(if arguments.trim().is_empty() { FULL } else { SHORT });
        return preset.split(',').map(named_column).collect();
    }
    if named.iter().any(|(_, column)| *column == ProcessColumn::Pid) {
        Ok(named)
    } else {
        Err(HttpError::internal("Couldn't find PID field in ps output"))
    }
}

fn unknown(option: &str) -> HttpError {
    HttpError::invalid(format!(
        "unknown option {option:?} for the list of processes; use for example -ef, aux or -o pid,user,cmd"
    ))
}

/// Finds a column by its name. The user can also choose the title of the column, for example
/// `pid=ID`.
fn named_column(text: &str) -> Result<(String, ProcessColumn), HttpError> {
    let (name, title) = text.split_once('=').unwrap_or((text, ""));
    let found = NAMED.iter().find(|(known, ..)| known.eq_ignore_ascii_case(name));
    let (_, default, column) = found.ok_or_else(|| unknown(text))?;
    Ok((if title.is_empty() { (*default).to_owned() } else { title.to_owned() }, *column))
}

/// Creates the table for the options of `ps`, for example `-ef`, `aux` or `-o pid,cmd`.
///
/// # Errors
/// If an option or a column is unknown, or if the table would have no process ids.
pub(crate) fn process_table(
    arguments: &str,
    processes: &[ProcessInfo],
    context: &TopContext,
) -> Result<ProcessTable, HttpError> {
    let columns = columns(arguments)?;
    let row = |process: &ProcessInfo| columns.iter().map(|(_, column)| value(*column, process, context)).collect();
    let processes = processes.iter().map(row).collect();
    Ok(ProcessTable { processes, titles: columns.into_iter().map(|(title, _)| title).collect() })
}

fn value(column: ProcessColumn, process: &ProcessInfo, context: &TopContext) -> String {
    let age_ms = context.now_ms.saturating_sub(process.started_ms).max(1);
    let percent = |part: u64, whole: u64| {
        let tenths = u128::from(part) * 1000 / u128::from(whole.max(1));
        (tenths / 10, tenths % 10)
    };
    match column {
        ProcessColumn::User => context.users.get(&process.uid).cloned().unwrap_or_else(|| process.uid.to_string()),
        ProcessColumn::UserId => process.uid.to_string(),
        ProcessColumn::Pid => process.pid.to_string(),
        ProcessColumn::Parent => process.parent.to_string(),
        ProcessColumn::Cpu => {
            let (whole, tenth) = percent(process.cpu_ms, age_ms);
            format!("{whole}.{tenth}")
        }
        ProcessColumn::CpuShort => percent(process.cpu_ms, age_ms).0.to_string(),
        ProcessColumn::Memory => {
            let (whole, tenth) = percent(process.resident_bytes, context.memory_bytes);
            format!("{whole}.{tenth}")
        }
        ProcessColumn::Virtual => (process.virtual_bytes / 1024).to_string(),
        ProcessColumn::Resident => (process.resident_bytes / 1024).to_string(),
        ProcessColumn::Terminal => process.terminal.clone(),
        ProcessColumn::State => process.state.clone(),
        ProcessColumn::Start => start_text(process.started_ms, context),
        ProcessColumn::Elapsed => duration_text(age_ms / 1000, false),
        ProcessColumn::Time => duration_text(process.cpu_ms / 1000, true),
        ProcessColumn::Command => process.command.clone(),
        ProcessColumn::Program => {
            let program = process.command.split(' ').next().unwrap_or_default();
            program.rsplit('/').next().unwrap_or_default().to_owned()
        }
    }
}

/// Formats the start time of a process: as a time of day, or as a date if the process is older than
/// a day.
fn start_text(started_ms: u64, context: &TopContext) -> String {
    let at = i64::try_from(started_ms).ok().and_then(|at| Timestamp::from_millisecond(at).ok()).unwrap_or_default();
    let is_old = context.now_ms.saturating_sub(started_ms) >= 24 * 3600 * 1000;
    let format = if is_old { "%b%d" } else { "%H:%M" };
    at.to_zoned_datetime(context.time_zone.clone()).strftime(format).to_string()
}

/// Returns a duration as `[DAYS-]HH:MM:SS`. If `has_hours` is false, a duration below one hour is
/// `MM:SS`.
fn duration_text(seconds: u64, has_hours: bool) -> String {
    let (days, hours, minutes, seconds) = (seconds / 86400, seconds / 3600 % 24, seconds / 60 % 60, seconds % 60);
    match (days, hours) {
        (0, 0) if !has_hours => format!("{minutes:02}:{seconds:02}"),
        (0, _) => format!("{hours:02}:{minutes:02}:{seconds:02}"),
        _ => format!("{days}-{hours:02}:{minutes:02}:{seconds:02}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn table(arguments: &str) -> Result<ProcessTable, String> {
        let process = ProcessInfo {
            pid: 7,
            parent: 1,
            uid: 0,
            terminal: "?".to_owned(),
            state: "S".to_owned(),
            started_ms: 3_600_000,
            cpu_ms: 3_000,
            virtual_bytes: 4096,
            resident_bytes: 2048,
            command: "/bin/sleep 10".to_owned(),
        };
        let context = TopContext {
            users: BTreeMap::from([(0, "root".to_owned())]),
            time_zone: TimeZone::UTC,
            now_ms: 3_606_000,
            memory_bytes: 20480,
        };
        process_table(arguments, &[process], &context).map_err(|error| error.message)
    }

    #[test]
    fn common_ps_options_are_supported() {
        let full = table("").unwrap();
        assert_eq!(full.titles, ["UID", "PID", "PPID", "C", "STIME", "TTY", "TIME", "CMD"]);
        assert_eq!(full.processes[0], ["root", "7", "1", "50", "01:00", "?", "00:00:03", "/bin/sleep 10"]);
        assert_eq!(table("-ef").unwrap(), full);
        let users = table("aux").unwrap();
        assert_eq!(users.processes[0][..6], ["root", "7", "50.0", "10.0", "4", "2"]);
        let named = table("-eo pid=ID,comm -o etime").unwrap();
        assert_eq!(
            (named.titles.join(" "), named.processes[0].join(" ")),
            ("ID COMMAND ELAPSED".into(), "7 sleep 00:06".into())
        );
    }

    #[test]
    fn unknown_ps_options_are_refused() {
        assert_eq!(table("-o user").unwrap_err(), "Couldn't find PID field in ps output");
        for arguments in ["-o pid,nope", "-o", "--forest", "-Z", "-u 0"] {
            assert!(table(arguments).is_err(), "{arguments}");
        }
    }
}
