//! Looks at own networks from the inside, with the program `networks.py`.

use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::process::{Child, Command};
use std::time::Duration;

use nix::sched::{CloneFlags, unshare};

use crate::tools::skip;
use crate::{Bundle, Node, eventually, holds, run};

const PROGRAM: &str = include_str!("networks.py");
const RESPONSE_TIME_MAX: Duration = Duration::from_secs(120);

/// Its endpoint `web` has port 8080 and the service name `name`.
pub fn bundle(place: &Path, name: &str, more: &str) -> Bundle {
    let more = format!("network = own\ncomponents.web.endpoints.web.bind-port = 8080\n{more}");
    Bundle::python(place, name, PROGRAM, &more)
}

/// The host port of an endpoint, as soon as the first instance is ready.
pub fn address(node: &Node, id: &str, endpoint: &str) -> SocketAddr {
    eventually("the instance is ready", || {
        let instance = &node.bundle(id)?["bundleExecutions"][0];
        holds(instance["isStarted"] == true, node.events(id))?;
        let (host, port) =
            (instance["host"].as_str(), &instance["endpoints"][endpoint]["hostPort"]);
        Ok(format!("{}:{port}", host.expect("a host")).parse().expect("an address"))
    })
}

/// The value of a Python expression in the program at this address, or the type of its exception.
pub fn evaluate(at: SocketAddr, expression: &str) -> String {
    let exchange = || {
        let mut socket = TcpStream::connect(at)?;
        socket.set_read_timeout(Some(RESPONSE_TIME_MAX))?;
        socket.write_all(format!("{expression}\n").as_bytes())?;
        BufReader::new(socket).lines().next().transpose()
    };
    exchange().map_or_else(|error| error.to_string(), Option::unwrap_or_default)
}

/// Another machine with the same program. It is the only neighbour of this thread.
#[derive(Debug)]
pub struct Outside(Child);

impl Outside {
    pub const IP: &str = "203.0.113.2";
    /// The address of this thread's machine.
    pub const OWN_IP: &str = "203.0.113.1";

    /// Moves this thread, and everything that it starts, to its own network and mounts. `None` without
    /// root. There all users may open `/dev/net/tun`, as on most machines.
    pub fn start() -> Option<Outside> {
        let own = unshare(CloneFlags::CLONE_NEWNET | CloneFlags::CLONE_NEWNS);
        own.map_err(|why| skip(format!("it needs a network of its own: {why}"))).ok()?;
        let program = Command::new("python3").args(["-c", PROGRAM]).spawn();
        let outside = Outside(program.expect("Python starts"));
        unshare(CloneFlags::CLONE_NEWNET).expect("it has worked before");
        let (pid, own, other) = (outside.0.id(), Outside::OWN_IP, Outside::IP);
        let script = format!(
            "mount --make-rprivate /
            if [ -c /dev/net/tun ]; then
                mount -t tmpfs tun /dev/net
                mknod -m 666 /dev/net/tun c 10 200
            fi
            echo 0 > /proc/sys/net/ipv4/ip_forward
            ip link set lo up
            ip link add wire up type veth peer name wire netns {pid}
            ip address add {own}/24 dev wire
            nsenter -t {pid} -n sh -ec 'ip address add {other}/24 dev wire; ip link set wire up'
            ip route add default via {other}"
        );
        run(Command::new("sh").args(["-ec", &script])).ok();
        eventually("the other machine responds", || {
            TcpStream::connect((other, 80)).map_err(|it| it.to_string())
        });
        Some(outside)
    }
}

impl Drop for Outside {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
