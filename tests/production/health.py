"""Checks what `cluster apply` and `cluster status` report: plans, interruptions, a damaged member and an expired certificate."""

import json
import signal

from deployment import APPLY, CLUSTER_NAME, Site, step
from support import until

STATUS = "blockraft cluster status --dir prod"
RUN = "blockraft cluster run --dir prod"
ACCOUNT = "0x" + "11" * 20


def check_dry_run(site: Site) -> None:
    step("a dry run writes nothing, also for a new machine")
    node4 = site.boot("node4", 4)
    with site.describing("[machines.node4]\n"):
        list_folder = "find prod -printf '%p %i %T@\\n' | sort"
        before = site.run(list_folder), site.states()
        assert "node4: let it vote" in site.run(f"{APPLY} --dry-run --package blockraft.deb")
        assert (site.run(list_folder), site.states()) == before
    until("the deletion of the package", lambda: node4.attempt("test -e /var/cache/blockraft").returncode)
    node4.cut_power()


def check_plan(site: Site) -> None:
    step("a plan has values and warnings, and asks before it shortens a retention")
    site.run(f"{RUN} settings set --block-time 1")
    site.describe('[options]\nhistory = "full"\nblock-time = 5\nadmin-key = "a-secret-of-enough-length"\n')
    output = site.run(APPLY)
    assert 'node1, node2, node3: history: (not set) -> "full"' in output, output
    assert "the option `block-time` has no effect" in output, output
    assert "a-secret" not in output, output

    # Without the option, the members keep what their last run has kept.
    site.description.write_text(site.description.read_text().replace('history = "full"\nblock-time = 5\n', ""))
    site.run(APPLY)
    site.describe("[options]\nhistory = 200000\n")
    site.refuse(APPLY, "the states of 200000 blocks instead of all")
    site.run(f"{APPLY} --yes")


def check_files_of_run(site: Site) -> None:
    step("the files of `cluster run` are the operator's")
    site.run(f"{RUN} snapshot save chain.snap && blockraft snapshot verify chain.snap")
    site.run(f"echo {ACCOUNT} >senders.txt && {RUN} settings set --senders-file senders.txt")
    assert ACCOUNT in site.run(f"{RUN} settings show -o json")


def check_interruption(site: Site) -> None:
    step("Ctrl-C frees a machine whose member does not come back")
    drop_in = "[Service]\nExecStart=\nExecStart=/bin/sleep infinity\n"
    path = "etc/systemd/system/blockraft.service.d/hang.conf"
    for host in site.running_hosts():
        (host.root / path).write_text(drop_in)
    site.describe("[options]\ntrie-memory = 100\n")
    with site.start(f"exec {APPLY}") as process:
        name = next(line for line in process.stdout if line.endswith(": restarting blockraft\n")).split(":")[0]
        process.send_signal(signal.SIGINT)
    until("a free lock", lambda: site.hosts[name].attempt("flock --nonblock /run/blockraft-apply true").returncode == 0, interval=0.5)

    for host in site.running_hosts():
        host.run(f"rm /{path} && systemctl daemon-reload")
    site.run(APPLY)


def check_damaged_member(site: Site) -> None:
    step("a member that cannot read its data is replaced as advised")
    site.hosts["node3"].run("systemctl stop blockraft && echo damaged >/var/lib/blockraft/identity && systemctl start blockraft")
    replace = "blockraft cluster add --dir prod --replace 3 node3"
    until("the advice", lambda: replace in site.run(STATUS, 5), interval=0.5)
    site.run(replace)
    assert "the former member 3 of node3: end its access" in site.run(APPLY)


def certify(site: Site, days: int) -> None:
    site.run(
        f"openssl req -new -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout prod/privkey.pem -subj /CN={CLUSTER_NAME} -out request.pem"
        f" && echo subjectAltName=DNS:{CLUSTER_NAME} >names"
        f" && openssl x509 -req -in request.pem -key prod/privkey.pem -days {days} -extfile names -out prod/fullchain.pem"
    )


def check_certificates(site: Site) -> None:
    step("an expired certificate is refused")
    site.boot("lb", 9)
    site.run("blockraft cluster add --dir prod --balancer lb")
    certify(site, 30)
    site.describe('[https]\ncertificate = "fullchain.pem"\nkey = "privkey.pem"\n')
    site.run(f"{APPLY} --package blockraft.deb")
    site.run("mkdir valid && cp prod/*.pem valid")
    certify(site, -1)
    site.refuse(APPLY, "it has expired")
    site.refuse("scp -r prod/node1 node1: && ssh node1 node1/install", "it has expired")

    step("one that is being served is noticed, at a forwarder and at the balancer")
    for name, service in [("node2", "blockraft-forward"), ("lb", "haproxy")]:
        files = "/etc/blockraft/https.pem"
        site.run(f"ssh {name} 'cat >{files}' <prod/fullchain.pem && ssh {name} 'cat >{files}.key' <prod/privkey.pem")
        site.hosts[name].run(f"systemctl restart {service}")
    site.run("cp valid/*.pem prod")

    def has_problem() -> bool:
        problems = json.loads(site.run(f"{STATUS} -o json", 5))["problems"]
        return any(problem.startswith("node2, lb: clients refuse its certificate for HTTPS: it has expired") for problem in problems)

    until("the report of both machines", has_problem, interval=0.5)

    step("the renewal succeeds only once clients get the new certificate")
    for name in ["node2", "lb"]:
        site.hosts[name].run("rm /etc/blockraft/https.pem*")
    site.run(APPLY)
    trust = ("--cacert", site.desk / "prod/fullchain.pem")
    for name in ["node2", "lb"]:
        response = site.call(f"https://{CLUSTER_NAME}:8544", "eth_chainId", options=(*trust, "--connect-to", f"::{name}:"))
        assert response["result"] == hex(4711), name


def run_scenario(site: Site) -> None:
    for number in [1, 2, 3]:
        site.boot(f"node{number}", number)
    site.follow("deploy.md#three-machines", 3)
    check_dry_run(site)
    check_plan(site)
    check_files_of_run(site)
    check_interruption(site)
    check_damaged_member(site)
    check_certificates(site)
