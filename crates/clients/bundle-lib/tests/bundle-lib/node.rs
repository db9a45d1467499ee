//! A simulated node. It sends prepared responses and records the requests.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use conduct_bundle_lib::Environment;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;

pub(crate) struct Node {
    pub(crate) address: SocketAddr,
    requests: Arc<Mutex<Vec<String>>>,
}

impl Node {
    /// Sends the responses in their order, and then repeats the last one.
    pub(crate) async fn with_responses(responses: &[&str]) -> Node {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        Node::on(listener, responses)
    }

    pub(crate) fn on(listener: TcpListener, responses: &[&str]) -> Node {
        let address = listener.local_addr().expect("bound");
        let requests = Arc::<Mutex<Vec<String>>>::default();
        let (all, responses) = (Arc::clone(&requests), owned(responses));
        tokio::spawn(async move {
            loop {
                let (mut stream, _) = listener.accept().await.expect("a connection");
                let mut request = Vec::new();
                while !request.ends_with(b"\r\n\r\n") {
                    let read = stream.read_buf(&mut request).await.expect("a request");
                    assert!(read > 0, "the request is cut off");
                }
                let response = {
                    let mut requests = all.lock().expect("whole");
                    requests.push(String::from_utf8(request).expect("text"));
                    responses[(requests.len() - 1).min(responses.len() - 1)].clone()
                };
                stream.write_all(response.as_bytes()).await.expect("requests");
            }
        });
        Node { address, requests }
    }

    pub(crate) fn requests(&self) -> Vec<String> {
        self.requests.lock().expect("whole").clone()
    }

    pub(crate) fn environment(&self) -> Environment {
        let url = format!("http://{}", self.address);
        Environment::from_pairs([
            ("BUNDLE_ID", "01dd0af"),
            ("CONDUCTR_STATUS", &url),
            ("SERVICE_LOCATOR", &format!("{url}/services")),
        ])
    }
}

fn owned(responses: &[&str]) -> Vec<String> {
    responses.iter().map(|response| (*response).to_owned()).collect()
}

pub(crate) fn response(status: &str, headers: &str, body: &str) -> String {
    let length = body.len();
    format!(
        "HTTP/1.1 {status}\r\n{headers}content-length: {length}\r\nconnection: close\r\n\r\n{body}"
    )
}
