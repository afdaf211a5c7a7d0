//! The application behind the routes of the tests. `site.rs` compiles it as a program of its own, so that a
//! request costs only microseconds. It answers with `$VERSION` and the path, and has no graceful shutdown.
//! With `$BACKEND`, it is a proxy for that service. Paths that begin with `$HANG` get no answer.

use std::hash::{BuildHasher, RandomState};
use std::io::{BufRead, BufReader, Read, Result, Write};
use std::net::{TcpListener, TcpStream};
use std::time::Duration;
use std::{env, thread};

fn main() -> Result<()> {
    let number = |name, default| env::var(name).map_or(default, |text| text.parse::<u16>().unwrap());
    thread::sleep(Duration::from_millis(number("DELAY", 200).into()));
    if let Ok(flag) = env::var("CRASH_IF") {
        while !std::fs::exists(&flag)? {
            thread::sleep(Duration::from_millis(50));
        }
        std::process::exit(1);
    }
    for stream in TcpListener::bind(("0.0.0.0", number("PORT", 80)))?.incoming().flatten() {
        thread::spawn(move || serve(&stream));
    }
    Ok(())
}

fn serve(mut stream: &TcpStream) -> Result<()> {
    let version = env::var("VERSION").unwrap_or_default();
    let mut reader = BufReader::new(stream);
    loop {
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            if reader.read_line(&mut head)? == 0 {
                return Ok(());
            }
        }
        if head.starts_with("PRI * HTTP/2") {
            return stream.write_all(b"HTTP/1.1 400 X\r\n\r\n");
        }
        head.make_ascii_lowercase();
        let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
        reader.read_exact(&mut vec![0; length.unwrap_or(0)])?;
        let path = head.split(' ').nth(1).unwrap_or_default();
        if path == "/events" {
            stream.write_all(b"HTTP/1.1 200 X\r\ntransfer-encoding: chunked\r\n\r\n1\r\nx\r\n")?;
            println!("endless response");
            continue;
        }
        if path == "/slow" || path.ends_with("?export") {
            println!("slow request");
            thread::sleep(Duration::from_secs(4));
        }
        if env::var("HANG").is_ok_and(|start| path.starts_with(&start)) {
            thread::sleep(Duration::MAX);
        }
        let (status, body) = match env::var("BACKEND") {
            Ok(backend) => ask(&backend, path).unwrap_or((502, String::new())),
            Err(_) => (status(&head, path, &version), format!("{version} {path}")),
        };
        stream.write_all(format!("HTTP/1.1 {status} X\r\ncontent-length: {}\r\n\r\n{body}", body.len()).as_bytes())?;
    }
}

/// Paths that begin with `$FAIL` get 500, and so does a random one in `$FAILS_ONE_IN` requests.
fn status(head: &str, path: &str, version: &str) -> u16 {
    let is_random = |text: String| RandomState::new().hash_one(()) % text.parse::<u64>().unwrap() == 0;
    match path {
        "/check" if !head.contains("cookie: member") => 401,
        "/broken" => 500,
        _ if env::var("FAIL").is_ok_and(|start| path.starts_with(&start)) => 500,
        _ if env::var("FAILS_ONE_IN").is_ok_and(is_random) => 500,
        _ if path.strip_prefix("/script-").is_some_and(|wanted| wanted != version) => 404,
        _ => 200,
    }
}

fn ask(backend: &str, path: &str) -> Option<(u16, String)> {
    let mut stream = TcpStream::connect((backend, 80)).ok()?;
    stream.write_all(format!("GET {path} HTTP/1.1\r\n\r\n").as_bytes()).ok()?;
    stream.shutdown(std::net::Shutdown::Write).ok()?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer).ok()?;
    Some((answer.split(' ').nth(1)?.parse().ok()?, answer.split_once("\r\n\r\n")?.1.to_owned()))
}
