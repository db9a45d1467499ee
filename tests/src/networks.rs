//! Looks at own networks from the inside, with the program `networks.py`.

use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use nix::sched::{CloneFlags, setns, unshare};

use crate::tools::skip;
use crate::{Bundle, Node, eventually, holds, run};

pub const PROGRAM: &str = include_str!("networks.py");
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

/// Another machine with the same program. It is the only neighbour of this thread, and stands in for
/// the metadata service of a cloud.
#[derive(Debug)]
pub struct Outside(Child);

impl Outside {
    pub const IP: &str = "203.0.113.2";
    /// The address of this thread's machine.
    pub const OWN_IP: &str = "203.0.113.1";
    pub const OWN_IPV6: &str = "2001:db8::1";
    /// More addresses of the other machine: of metadata services, and of ways into IPv4.
    pub const FORBIDDEN_IPV6: &str =
        "fd00:ec2::254 fd20:ce::254 64:ff9b::a00:1 2001:db8:64::a9fe:a9fe 2002:a00:1::1";

    /// Moves this thread, and everything that it starts, to its own network and mounts. `None` without
    /// root. There all users may open `/dev/net/tun`, as on most machines.
    pub fn start() -> Option<Outside> {
        let own = unshare(CloneFlags::CLONE_NEWNET | CloneFlags::CLONE_NEWNS);
        own.map_err(|why| skip(format!("it needs a network of its own: {why}"))).ok()?;
        let program = Command::new("python3").args(["-c", PROGRAM]).spawn();
        let outside = Outside(program.expect("Python starts"));
        unshare(CloneFlags::CLONE_NEWNET).expect("it has worked before");
        let (pid, own, other) = (outside.0.id(), Outside::OWN_IP, Outside::IP);
        let (own6, forbidden) = (Outside::OWN_IPV6, Outside::FORBIDDEN_IPV6);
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
            ip address add {own6}/64 dev wire nodad
            nsenter -t {pid} -n sh -ec 'ip link set wire up; ip link set lo up
                ip address add {other}/24 dev wire; ip address add 2001:db8::2/64 dev wire nodad
                ip address add 169.254.169.254 dev wire
                for ip in {forbidden}; do ip address add $ip dev lo; done'
            ip route add default via 2001:db8::2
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

/// Three sites, 80 ms apart, with a path of 1,400 bytes between them. The first is the network of this
/// thread. As in a cloud, its public address is translated. The two others are behind masquerading.
#[derive(Debug)]
pub struct Sites {
    networks: Vec<File>,
    processes: Vec<Child>,
}

impl Sites {
    pub const IPS: [[u8; 4]; 3] = [[172, 31, 0, 1], [192, 168, 2, 2], [192, 168, 3, 2]];

    /// `capture` gets all packets between the sites.
    pub fn start(capture: &Path) -> Sites {
        let mut sites = Sites { networks: Vec::new(), processes: Vec::new() };
        let holders = [(); 6].map(|()| {
            let mut holder = Command::new("sleep");
            #[expect(unsafe_code, reason = "the namespace is created between fork and exec")]
            // SAFETY: the closure makes one system call.
            unsafe {
                holder.pre_exec(|| Ok(unshare(CloneFlags::CLONE_NEWNET)?))
            };
            sites.processes.push(holder.arg("3600").spawn().expect("root can create a network"));
            let pid = sites.processes.last().expect("it was added").id();
            sites.networks.push(File::open(format!("/proc/{pid}/ns/net")).expect("it runs"));
            pid
        });
        let mut wan = Command::new("python3");
        wan.args(["-c", include_str!("wan.py")]).arg(capture).stdout(Stdio::piped());
        let (nodes, gateways) = holders.split_at(Sites::IPS.len());
        let wan = wan.args(gateways.iter().map(u32::to_string)).spawn();
        sites.processes.push(wan.expect("Python starts"));
        let output = sites.processes.last_mut().and_then(|it| it.stdout.take()).expect("a pipe");
        BufReader::new(output).lines().next().expect("it gets ready").expect("a line");
        setns(&sites.networks[0], CloneFlags::CLONE_NEWNET).expect("root can enter a network");
        for (site, ((node, gateway), ip)) in nodes.iter().zip(gateways).zip(Sites::IPS).enumerate()
        {
            let (router, ip) = (Ipv4Addr::from([ip[0], ip[1], ip[2], 254]), Ipv4Addr::from(ip));
            let (inward, outward) = match site {
                0 => (format!("iifname wan dnat to {ip};"), "masquerade"),
                _ => (String::new(), "masquerade random"),
            };
            let script = format!(
                "ip link add lan netns {gateway} up type veth peer name lan netns {node}
                nsenter -t {gateway} -n sh -ec 'ip address add {router}/24 dev lan
                    echo 1 > /proc/sys/net/ipv4/ip_forward
                    nft \"table ip nat {{
                        chain in {{ type nat hook prerouting priority -100; {inward} }}
                        chain out {{ type nat hook postrouting priority 100; oifname wan {outward}; }}
                    }}\"'
                nsenter -t {node} -n sh -ec 'ip link set lo up; ip link set lan up
                    ip address add {ip}/24 dev lan; ip route add default via {router}'"
            );
            run(Command::new("sh").args(["-ec", &script])).ok();
        }
        sites
    }

    /// The gateway of this site forgets its connections, as after a restart.
    pub fn reset_gateway(&self, site: usize) {
        let script = "ip link set wan down; ip link set wan up; ip route add default dev wan";
        self.at(Sites::IPS.len() + site, || _ = run(Command::new("sh").args(["-ec", script])).ok());
    }

    /// Programs and connections that `work` starts are at this site. Numbers start at 0.
    pub fn at<T>(&self, site: usize, work: impl FnOnce() -> T) -> T {
        let enter = |site: usize| {
            setns(&self.networks[site], CloneFlags::CLONE_NEWNET).expect("it has worked before");
        };
        enter(site);
        let result = work();
        enter(0);
        result
    }
}

impl Drop for Sites {
    fn drop(&mut self) {
        for process in &mut self.processes {
            let _ = process.kill();
            let _ = process.wait();
        }
    }
}
