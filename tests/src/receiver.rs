//! An HTTP server that keeps the requests which daemons send to other systems.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicU16, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

#[derive(Clone, Debug)]
pub struct Received {
    pub path: String,
    /// With names in lower case.
    pub headers: Vec<(String, String)>,
    pub body: Vec<u8>,
}

impl Received {
    pub fn header(&self, name: &str) -> &str {
        self.headers.iter().find(|(it, _)| it == name).map_or("", |(_, value)| value)
    }

    /// Panics if the body is not JSON.
    pub fn json(&self) -> serde_json::Value {
        serde_json::from_slice(&self.body).expect("the body is JSON")
    }
}

/// It serves until the tests end.
#[derive(Debug)]
pub struct Receiver {
    address: SocketAddr,
    status: Arc<AtomicU16>,
    accepted: Arc<Mutex<Vec<Received>>>,
}

impl Receiver {
    pub fn start() -> Receiver {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let address = listener.local_addr().expect("an address");
        let receiver = Receiver { address, status: Arc::new(200.into()), accepted: Arc::default() };
        let (status, accepted) = (Arc::clone(&receiver.status), Arc::clone(&receiver.accepted));
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let (status, accepted) = (Arc::clone(&status), Arc::clone(&accepted));
                // Errors mean that the sender has gone.
                std::thread::spawn(move || serve(stream, &status, &accepted));
            }
        });
        receiver
    }

    pub fn url(&self, path: &str) -> String {
        format!("http://{}{path}", self.address)
    }

    /// Only requests that get 200 are kept.
    pub fn answer_with(&self, status: u16) {
        self.status.store(status, Ordering::SeqCst);
    }

    pub fn accepted(&self) -> Vec<Received> {
        self.accepted.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

fn serve(stream: TcpStream, status: &AtomicU16, accepted: &Mutex<Vec<Received>>) -> io::Result<()> {
    let mut reader = BufReader::new(stream);
    loop {
        let head =
            reader.by_ref().lines().take_while(|it| !it.as_ref().is_ok_and(String::is_empty));
        let head = head.collect::<io::Result<Vec<_>>>()?;
        let Some(path) = head.first().and_then(|it| it.split(' ').nth(1)) else { return Ok(()) };
        let headers = head.iter().filter_map(|it| it.split_once(": "));
        let headers =
            headers.map(|(name, value)| (name.to_lowercase(), value.to_owned())).collect();
        let mut request = Received { path: path.to_owned(), headers, body: Vec::new() };
        request.body = vec![0; request.header("content-length").parse().unwrap_or(0)];
        reader.read_exact(&mut request.body)?;
        let status = status.load(Ordering::SeqCst);
        if status == 200 {
            accepted.lock().unwrap_or_else(PoisonError::into_inner).push(request);
        }
        let response = format!(
            "HTTP/1.1 {status} X\r\nContent-Type: application/json\r\nContent-Length: 16\r\n\r\n{{\"errors\":false}}"
        );
        reader.get_mut().write_all(response.as_bytes())?;
    }
}
