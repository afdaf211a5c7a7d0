//! Runs an edge without a daemon, for `benches/edge`.
//!
//! `edge SKEP DIRECTORY <CONFIG.json` starts the edge of the binary `SKEP` or changes its
//! configuration, and returns. The edge ends when the directory is removed.

use std::error::Error;
use std::path::Path;
use std::process::ExitCode;
use std::{env, io};

use skep_edge::{EDGE_WORD, Edge};

fn main() -> Result<ExitCode, Box<dyn Error>> {
    let arguments: Vec<_> = env::args_os().collect();
    let [_, skep, directory] = &arguments[..] else { return Err("usage: edge SKEP DIRECTORY <CONFIG.json".into()) };
    let config = serde_json::from_str(&io::read_to_string(io::stdin())?)?;
    let edge = Edge::new(Path::new(directory), vec![skep.into(), EDGE_WORD.into()]);
    let mut problems =
        tokio::runtime::Builder::new_current_thread().build()?.block_on(edge.apply(config, Default::default()))?;
    problems.pop().map_or(Ok(ExitCode::SUCCESS), |problem| Err(problem.into()))
}
