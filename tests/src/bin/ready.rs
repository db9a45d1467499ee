//! The smallest possible instance: it signals its start and then does nothing.

use std::io::{self, Read, Write};
use std::net::TcpStream;

fn main() -> io::Result<()> {
    let variable = |name: &str| std::env::var(name).map_err(io::Error::other);
    let status = variable("CONDUCTR_STATUS")?;
    let bundle = variable("BUNDLE_ID")?;
    let address = status
        .strip_prefix("http://")
        .ok_or_else(|| io::Error::other(format!("{status} is no address")))?;
    let mut stream = TcpStream::connect(address)?;
    write!(
        stream,
        "PUT /bundles/{bundle}?isStarted=true HTTP/1.1\r\nHost: {address}\r\n\
         Content-Length: 0\r\nConnection: close\r\n\r\n"
    )?;
    let mut answer = String::new();
    // A test can kill the daemon after it has taken the signal, and before it responds.
    let _ = stream.read_to_string(&mut answer);
    if !answer.is_empty() && !answer.starts_with("HTTP/1.1 20") {
        return Err(io::Error::other(answer));
    }
    loop {
        std::thread::park();
    }
}
