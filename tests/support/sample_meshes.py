"""The emulated meshes that the live view's tests share, from 1 to 1,000 hosts."""

from ipaddress import IPv4Address

from meshnet.features.view import Listener
from meshnet.features.view.facts import MACHINE, MachineFact, Process
from meshnet.features.view.failure_log import Failure
from meshnet.features.view.usage_log import HOST_KEY, Usage
from support.emulated_mesh import UPTIME_S, EmulatedMesh, Service, get_peer_name


def alone() -> EmulatedMesh:
    services = {
        "web": Service("site/web:2.1", ["ash"]),
        "postgres": Service("postgres:16", ["ash"]),
    }
    return EmulatedMesh("home", "ash", [("ash", "192.0.2.10", "home")], services)


def small(*, has_traffic: bool = True) -> EmulatedMesh:
    """Build a mesh of 3 hosts and 6 containers."""
    hosts = [
        (name, f"192.0.2.{10 + n}", "home") for n, name in enumerate(("ash", "birch", "cedar"))
    ]
    services = {
        "web": Service("site/web:2.1", ["ash"], {"api": (8080, 38)}),
        "api": Service("site/api:2.1", ["birch"], {"postgres": (5432, 16), "valkey": (6379, 5)}),
        "worker": Service("site/api:2.1", ["ash"], {"valkey": (6379, 1), "postgres": (5432, 4)}),
        "valkey": Service("valkey:8", ["birch"]),
        "postgres": Service("postgres:16", ["cedar"]),
        "backup": Service("site/backup:1.4", ["cedar"], {"postgres": (5432, 2)}),
    }
    if not has_traffic:
        services = {name: Service(each.image, each.where) for name, each in services.items()}
    return EmulatedMesh("home", "ash", hosts, services)


def application(*, has_faults: bool = True) -> EmulatedMesh:
    """Build a Compose project with usage and services, and one fault of each kind."""
    names = ["ash", "birch", "cedar"]
    hosts = [(name, f"192.0.2.{10 + n}", "home") for n, name in enumerate(names)]
    specs = {
        "proxy": ("nginx:1", names[:2], 80, {"web": (8000, 4)}),
        "web": ("shop/web:2", names, 8000, {"db": (6379, 1), "cache": (11211, 0.5)}),
        "worker": ("shop/web:2", ["birch"], 9000, {"db": (6379, 0.2)}),
        "db": ("redis:7", ["cedar"], 6379, {}),
        "cache": ("memcached:1", ["cedar"], 11211, {}),
        "agent": ("agent:3", ["ash"], 9100, {"db": (6379, 0.01)}),
    }
    labels = {"com.docker.compose.project": "shop", "com.docker.compose.config-hash": "4e" * 32}
    services = {
        name: Service(image, where, calls, labels | {"com.docker.compose.service": name})
        for name, (image, where, _, calls) in specs.items()
    }
    mesh = EmulatedMesh("shop", "ash", hosts, services)
    for number, host in enumerate(names):
        mesh.records[host].facts.now[MACHINE] = MachineFact(4, 8 << 30, "6.1.0")
        mesh.usage[host, HOST_KEY] = Usage(0.6 * (1 + number), 2e9, 0.9 * (1 + number))
    for name, container in mesh.containers.items():
        image, _, port, _ = specs[container.service]
        fields = {
            "processes": (Process(image.partition(":")[0], 2),),
            "listeners": (Listener("tcp", "127.0.0.1" if name == "worker" else "0.0.0.0", port),),
        }
        usage = Usage(0.03 * len(name), 2e7 * len(name), 0)
        if has_faults and name == "cache":
            usage, fields = Usage(0.1, 6e7, 0.8), fields | {"cpu_limit": 0.1, "restarts": 2}
        mesh.describe_container(name, usage, memory_limit=256 << 20, **fields)
        health = "healthy" if container.service == "web" else ""
        mesh.change_container(name, ago_s=UPTIME_S, project="shop", health=health)
    mesh.change_container("agent", ago_s=UPTIME_S, labels={"meshnet.system": "true"})
    states = dict.fromkeys(("web-1", "web-2", "web-3"), "ready")
    mesh.add_service(
        "web", "10.34.0.1", 8000, states | ({"web-3": "unhealthy"} if has_faults else {})
    )
    if has_faults:
        mesh.change_container("web-3", health="unhealthy")
        mesh.add_service("search", "10.34.0.2", 9200, {})
        mesh.fail("refused", "web-1", "db", 6380)
        mesh.fail("refused", "proxy-1", "worker", 9000)
        mesh.fail("denied", "proxy-2", "db", 6379, "db-only")
        mesh.fail("no-backend", "web-2", "10.34.0.2", 9200)
        mesh.fail("lookup", "worker", "cahce.shop.mesh.internal", detail="NXDOMAIN")
    return mesh


def wiki() -> EmulatedMesh:
    """Build a Compose project of clustered servers, whose names repeat on three hosts."""
    names = ["host-1", "host-2", "host-3"]
    calls = {
        "traefik": {"api": 8000},
        "api": {"db": 5432},
        "etcd": {"etcd": 2380},
        "redis": {"redis": 6379},
        "sentinel": {"redis": 6379, "sentinel": 26379},
        "alertmanager": {"alertmanager": 9094},
        "db": {},
        "prometheus": {"api": 8000, "etcd": 2379, "alertmanager": 9093},
    }
    services = {
        name: Service(
            name,
            names[:1] if name in ("db", "prometheus") else names,
            {server: (port, 0.02) for server, port in ports.items()},
            {"com.docker.compose.service": name, "tier": "app" if ports else "data"},
        )
        for name, ports in calls.items()
    }
    hosts = [(name, f"192.0.2.{10 + n}", "home") for n, name in enumerate(names)]
    mesh = EmulatedMesh("wiki", "host-1", hosts, services)
    for name, container in mesh.containers.items():
        aliases = f"wiki-{container.service}-1", container.service
        mesh.change_container(name, ago_s=UPTIME_S, names=aliases, project="wiki", hostname=name)
    mesh.add_service("api", "10.34.0.1", 8000, dict.fromkeys(("api-1", "api-2", "api-3"), "ready"))
    return mesh


def wiki_with_dead_host() -> EmulatedMesh:
    """Build `wiki` after host-3 has lost power. Prometheus has stopped scraping that host."""
    mesh = wiki()
    mesh.lose_host("host-3", ago_s=45)
    clusters = [(name, name) for name in ("etcd", "redis", "sentinel", "alertmanager")]
    for client, server in (*clusters, ("sentinel", "redis")):
        for name in f"{client}-1", f"{client}-2":
            mesh.fail("unanswered", name, f"{server}-3")
            mesh.fail("lookup", name, f"{server}-3.mesh.internal", detail="NXDOMAIN")
    for server in "api-3", "etcd-3", "alertmanager-3":
        ends = (mesh.containers[name].address for name in ("prometheus", server))
        failure = Failure("unanswered", "tcp", *ends, 0)
        mesh.records["host-1"].failures.add(failure, 1, mesh.now() - 30)
    return mesh


# By service: image, replicas, port, and the Mbit/s to each upstream service.
_SHOP: dict[str, tuple[str, int, int, dict[str, float]]] = {
    "gateway": ("shop/gateway:1.9", 16, 443, {"web": 420, "api": 300}),
    "web": ("shop/web:7.3", 52, 8080, {"api": 260, "assets": 240}),
    "assets": ("shop/assets:7.3", 20, 8080, {"objects": 160}),
    "api": (
        "shop/api:4.12",
        74,
        8081,
        {"auth": 60, "catalog": 210, "cart": 70, "orders": 60, "search": 120, "accounts": 40},
    ),
    "auth": ("shop/auth:3.0", 28, 8082, {"accounts": 24, "sessions": 40}),
    "catalog": ("shop/catalog:5.2", 44, 8083, {"catalog-db": 180, "cache": 150}),
    "cart": ("shop/cart:2.8", 32, 8084, {"sessions": 36, "pricing": 22}),
    "pricing": ("shop/pricing:1.3", 24, 8088, {"catalog-db": 30, "cache": 26}),
    "orders": ("shop/orders:4.1", 40, 8085, {"orders-db": 70, "queue": 24, "payments": 9}),
    "payments": ("shop/payments:2.2", 16, 8089, {"ledger": 8, "queue": 3}),
    "search": ("shop/search:3.4", 30, 8086, {"index": 140}),
    "recommend": ("shop/recommend:0.9", 24, 8090, {"cache": 60, "index": 44}),
    "accounts": ("shop/accounts:3.1", 24, 8087, {"accounts-db": 30}),
    "mailer": ("shop/mailer:1.1", 12, 25, {"queue": 4}),
    "invoices": ("shop/invoices:1.6", 12, 8091, {"queue": 3, "orders-db": 14, "objects": 11}),
    "thumbs": ("shop/thumbs:2.0", 24, 8092, {"queue": 6, "objects": 130}),
    "metrics": ("metrics:3", 2, 9090, {}),
    "agent": ("metrics-agent:3", 40, 9101, {"metrics": 12}),
    "index": ("shop/index:3.4", 18, 9100, {}),
    "cache": ("memcached:1.6", 20, 11211, {}),
    "sessions": ("valkey:8", 10, 6379, {}),
    "queue": ("queue:2.10", 7, 4222, {}),
    "catalog-db": ("postgres:16", 6, 5432, {}),
    "orders-db": ("postgres:16", 6, 5432, {}),
    "accounts-db": ("postgres:15", 4, 5432, {}),
    "ledger": ("postgres:16", 3, 5432, {}),
    "objects": ("objects:1", 12, 9000, {}),
}


def _shop(times: int) -> dict[str, Service]:
    """Build 27 services with ``times`` * 600 containers."""
    return {
        name: Service(
            image,
            replicas * times,
            {other: (_SHOP[other][2], mbits * times) for other, mbits in calls.items()},
            {"tier": "logic" if calls else "data"},
        )
        for name, (image, replicas, _, calls) in _SHOP.items()
    }


def busy() -> EmulatedMesh:
    """Build a mesh of 40 hosts at three sites and 600 containers, 12 replaced 9 minutes ago."""
    sites = {"ams": ("192.0.2", 16), "osl": ("198.51.100", 14), "waw": ("203.0.113", 10)}
    hosts = [
        (f"{site}-{n:02}", f"{subnet}.{10 + n}", site)
        for site, (subnet, count) in sites.items()
        for n in range(1, count + 1)
    ]
    mesh = EmulatedMesh("shop", "ams-03", hosts, _shop(1))
    for n in range(1, 13):
        mesh.replace_container(f"api-{n}", ago_s=540 - 6 * n)
    return mesh


def busy_with_faults() -> EmulatedMesh:
    """Build the `busy` mesh with everyone's usage, 60 failures, and 12 ailing containers."""
    mesh = busy()
    for host, record in mesh.records.items():
        record.facts.now[MACHINE] = MachineFact(16, 64 << 30, "6.1.0")
        mesh.usage[host, HOST_KEY] = Usage(5.0, 3e10, 4.0)
    replaced = {f"api-{n}" for n in range(1, 13)}
    for number, (name, container) in enumerate(mesh.containers.items()):
        if name in replaced:
            continue
        mesh.describe_container(
            name,
            Usage(0.02 * (1 + number % 20), 2e7 * (1 + number % 9), 0.8 * (number % 100 == 7)),
            cpu_limit=0.5,
            memory_limit=512 << 20,
            processes=(Process(container.service, 4),),
            listeners=(Listener("tcp", "0.0.0.0", _SHOP[container.service][2]),),
        )
    for n in range(1, 7):
        mesh.change_container(f"search-{n}", health="unhealthy")
    for n in range(1, 21):
        mesh.fail("refused", f"cart-{n}", f"sessions-{1 + n % 10}", 6380)
        mesh.fail("denied", f"web-{n}", f"ledger-{1 + n % 3}", 5432, "protect-ledger")
        mesh.fail("lookup", f"orders-{n}", "qeue.mesh.internal", detail="NXDOMAIN")
    return mesh


def _rack_hosts(count: int) -> list[tuple[str, str, str]]:
    first = IPv4Address("198.18.0.1")
    return [(f"node-{n + 1}", str(first + n), f"rack-{n // 100 + 1}") for n in range(count)]


def large() -> EmulatedMesh:
    """Build a mesh of 170 hosts with 6 containers each, idle from node-151 onwards."""
    hosts = _rack_hosts(170)
    names = [name for name, _, _ in hosts]
    services = {
        "front": Service("shop/front:1", names[:150], {"back": (8080, 900)}),
        "back": Service("shop/back:1", names[:150]),
        "spare": Service("shop/spare:1", names[150:] * 2),
        "idle": Service("shop/idle:1", names * 4),
    }
    return EmulatedMesh("fleet", "node-1", hosts, services)


def thousand() -> EmulatedMesh:
    """Build a mesh of 1,000 hosts and 10,200 containers."""
    return EmulatedMesh("fleet", "node-1", _rack_hosts(1000), _shop(17))


def trouble() -> EmulatedMesh:
    """Build a mesh of 9 hosts with five troubles. The newest is db-2, down for 3 minutes."""
    north = ["edge-1", "edge-2", "web-1", "web-2", "web-3", "db-1", "db-2"]
    hosts = [(name, f"192.0.2.{11 + n}", "north") for n, name in enumerate(north)]
    hosts += [("store-1", "198.51.100.20", "south"), ("build-1", "198.51.100.21", "south")]
    edges, webs, dbs = north[:2], north[2:5], north[5:]
    of_api = {"catalog": (8083, 20), "cache": (11211, 14), "orders": (8085, 8)}
    services = {
        "gateway": Service("shop/gateway:1.9", edges, {"web": (8080, 60), "assets": (8080, 44)}),
        "assets": Service("shop/assets:7.3", edges, {"objects": (9000, 52)}),
        "web": Service("shop/web:7.3", webs, {"api": (8081, 34)}),
        "api": Service("shop/api:4.12", [*webs, "web-3"], of_api),
        "catalog": Service("shop/catalog:5.2", webs[:2], {"postgres": (5432, 190)}),
        "orders": Service("shop/orders:4.1", webs[1:], {"postgres": (5432, 12)}),
        "cache": Service("memcached:1.6", webs[:2]),
        "postgres": Service("postgres:16", dbs),
        "queue": Service("queue:2.10", dbs),
        "ledger": Service("postgres:16", ["db-2"]),
        "replica": Service("postgres:16", ["db-2"], {"postgres": (5432, 150)}),
        "objects": Service("objects:1", ["store-1"] * 2),
        "backup": Service("shop/backup:1.4", ["store-1"], {"postgres": (5432, 9)}),
        "registry": Service("registry:2", ["build-1"], {"objects": (9000, 6)}),
        "runner": Service("runner:4", ["build-1"] * 2, {"registry": (5000, 12), "web": (8080, 2)}),
        "cron": Service("shop/cron:1.0", ["build-1"], {"api": (8081, 1)}),
    }
    mesh = EmulatedMesh("shop-test", "web-1", hosts, services)

    reason = "UDP is blocked between the two hosts"
    relay = {
        "path": "relay",
        "via": get_peer_name("web-1"),
        "cause": "no_udp_answer",
        "reason": reason,
    }
    mesh.change_link("web-3", "build-1", ago_s=665, **relay)
    text = f"frames to build-1 are relayed via web-1, because {reason}"
    advice = "Open UDP port 6783 between the two hosts."
    mesh.add_trouble("web-3", "relayed", text, get_peer_name("build-1"), ago_s=665, advice=advice)

    refused = "198.51.100.24:6783"
    text, advice = f"no link to {refused}: wrong password", "Use the same password on all hosts."
    mesh.add_trouble("web-1", "link-refused", text, refused, ago_s=490, advice=advice)

    lossy = {"loss": 0.09, "cause": "probe_loss", "reason": "9 % of the probes were lost"}
    mesh.change_link("edge-1", "store-1", ago_s=380, **lossy)
    text = "high packet loss to store-1: 9%"
    advice = "Check the network between the two hosts."
    mesh.add_trouble(
        "edge-1", "packets-lost", text, get_peer_name("store-1"), ago_s=380, advice=advice
    )

    address = mesh.containers["cache-2"].address
    own_address = mesh.containers["cron"].address
    mesh.change_container("cron", ago_s=270, addresses=(address, own_address))
    text, advice = f"duplicate overlay address {address}", "Assign another address to one of them."
    mesh.add_trouble("web-1", "address-conflict", text, address, ago_s=270, advice=advice)

    mesh.lose_host("db-2", ago_s=185)
    remedy = {
        "advice": "Start it, or remove it from the mesh if it is permanently gone.",
        "command": "meshnet rmpeer db-2",
    }
    mesh.add_trouble(
        "web-1", "peer-lost", "db-2 is lost", get_peer_name("db-2"), ago_s=185, **remedy
    )
    return mesh
