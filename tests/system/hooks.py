"""Runs the hooks in a directory against stand-ins for the APIs of Cloudflare and Hetzner Cloud."""

import http.server, json, os, subprocess, sys, tempfile, threading, urllib.parse

records = [{"id": "first", "type": "A", "name": "shop.example.com", "content": "192.0.2.1", "proxied": True, "ttl": 1}]
floating_ips = [{"id": 1, "type": "ipv4", "ip": "192.0.2.9", "server": 7}, {"id": 2, "type": "ipv6", "ip": "2001:db8:1:2::/64", "server": None}]


def cloudflare(method, path, query, body):
    match method, path:
        case "GET", ["zones"]:
            return [{"id": "zone", "name": "example.com"}] * (query["name"] == "example.com")
        case "GET", ["zones", "zone", "dns_records"]:
            return [record for record in records if query.items() <= record.items()]
        case "POST", ["zones", "zone", "dns_records"]:
            records.append({"id": os.urandom(4).hex()} | body)
            return records[-1]
        case "DELETE", ["zones", "zone", "dns_records", id]:
            records[:] = [record for record in records if record["id"] != id]
            return {"id": id}


def hetzner(method, path, query, body):
    match method, path:
        case "GET", ["floating_ips"]:
            page = int(query["page"])
            return {"floating_ips": floating_ips[page - 1:page], "meta": {"pagination": {"next_page": 2 if page == 1 else None}}}
        case "POST", ["floating_ips", id, "actions", "assign"]:
            floating_ips[int(id) - 1]["next"] = body["server"]
            return {"action": {"id": int(id), "status": "running", "error": None}}
        case "GET", ["actions", id]:
            floating_ips[int(id) - 1]["server"] = floating_ips[int(id) - 1].pop("next")
            return {"action": {"id": int(id), "status": "success", "error": None}}


class Handler(http.server.BaseHTTPRequestHandler):
    def respond(self):
        url = urllib.parse.urlsplit(self.path)
        _, provider, *path = url.path.split("/")
        body = json.loads(self.rfile.read(int(self.headers.get("Content-Length", 0))) or "null")
        request = self.command, path, dict(urllib.parse.parse_qsl(url.query)), body
        if url.path == "/hetzner/v1/metadata/instance-id":
            status, result = 200, 42
        elif self.headers["Authorization"] != "Bearer secret":
            error = {"message": "bad token"}
            status, result = 401, {"success": False, "errors": [error]} if provider == "cloudflare" else {"error": error}
        elif provider == "cloudflare":
            status, result = 200, {"success": True, "errors": [], "result": cloudflare(*request)}
        else:
            status, result = 200, hetzner(*request)
        self.send_response(status)
        self.end_headers()
        self.wfile.write(json.dumps(result).encode())

    do_GET = do_POST = do_DELETE = respond


server = http.server.HTTPServer(("127.0.0.1", 0), Handler)
threading.Thread(target=server.serve_forever, daemon=True).start()
base = f"http://127.0.0.1:{server.server_port}"


def hook(line, error=None, token="secret"):
    with tempfile.NamedTemporaryFile("w", buffering=1) as file:
        print(token, file=file)
        env = {"PATH": os.environ["PATH"], "CF_DNS_API_TOKEN": token, "CF_API_URL": f"{base}/cloudflare",
               "HCLOUD_TOKEN_FILE": file.name, "HCLOUD_ENDPOINT": f"{base}/hcloud", "HCLOUD_METADATA": base}
        name, *args = line.split()
        result = subprocess.run([f"{sys.argv[1]}/{name}", *args], env=env, capture_output=True, text=True, timeout=60)
    assert (result.returncode == 0) == (error is None) and (error or "") in result.stderr, result
    return [(record["type"], record["content"], record["proxied"]) for record in records]


for _ in range(2):
    assert hook("cloudflare-dns present shop.example.com. 192.0.2.2") == [("A", "192.0.2.1", True), ("A", "192.0.2.2", True)]
for _ in range(2):
    assert hook("cloudflare-dns cleanup shop.example.com. 192.0.2.1") == [("A", "192.0.2.2", True)]
assert len(hook("cloudflare-dns cleanup shop.example.com. 192.0.2.2", "the last address")) == 1
assert hook("cloudflare-dns present _acme-challenge.example.com. -a_b")[1] == ("TXT", '"-a_b"', False)
assert len(hook("cloudflare-dns cleanup _acme-challenge.example.com. -a_b")) == 1
assert hook("cloudflare-dns present *.example.com. 2001:db8::1")[1] == ("AAAA", "2001:db8::1", False)
hook("cloudflare-dns present shop.example.org. 192.0.2.2", "no zone")
hook("cloudflare-dns present shop.example.com. 192.0.2.3", "bad token", token="wrong")

for address in ["192.0.2.9", "192.0.2.9", "2001:db8:1:2::1"]:
    hook(f"hetzner-floating-ip present {address} 10.0.0.1")
assert [own["server"] for own in floating_ips] == [42, 42]
hook("hetzner-floating-ip present 2001:db8:1:23::1 10.0.0.1", "no floating IP")
hook("hetzner-floating-ip present 192.0.2.9 10.0.0.1", "bad token", token="wrong")
