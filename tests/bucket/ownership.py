"""The checks that a prefix has one history, also one that release 0.9.0 has begun."""

import os
import shutil
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from signal import SIGKILL

from support import Json, Process, RpcClient, free_ports, until
from workplace import STORE_ADDRESS, Workplace, member_address

REFUSAL = "snapshot take-over"


def previous_release(place: Workplace) -> Workplace:
    return Workplace(os.environ["BLOCKRAFT_PREVIOUS"], place.work, place.s3, place.megabytes)


def urls(place: Workplace, prefix: str) -> list[str]:
    return [backup["url"] for backup in place.backups(prefix)]


def newest(place: Workplace, prefix: str) -> Json:
    return place.run("snapshot", "verify", prefix)["file"]


def save(datadir: str, prefix: str, *options: object) -> list[object]:
    return ["snapshot", "save", prefix, "--datadir", datadir, *options]


def copy_directory(place: Workplace, source: str, target: str) -> None:
    shutil.copytree(place.work / source, place.work / target, ignore=shutil.ignore_patterns("*.sock"))


@contextmanager
def member(place: Workplace, datadir: str, port: int, *options: object, number: int = 1, members: str = "") -> Iterator[Process]:
    """Runs a member of a chain whose genesis all of these checks share. By default it is alone."""
    if not (place.work / "owned.json").exists():
        place.run("genesis", "--chain-id", 4712, "--fund", f"{STORE_ADDRESS}=1", "--out", "owned.json")
    addresses = ["--rpc-addr", f"127.0.0.1:{port}", "--raft-addr", f"127.0.0.1:{port + 1}", "--raft-election-ms", 2000]
    founding = ["--genesis", "owned.json", "--node-id", number, "--members", members or member_address(port)]
    with place.serve(port, "node", "--datadir", datadir, *addresses, *founding, *options) as process:
        if not members:
            until("the member is ready", lambda: RpcClient(port).request("/readyz")[0] == 200)
        yield process


def check_copies(place: Workplace) -> None:
    """A copy and another chain are refused before they change anything, until a command gives the copy the prefix."""
    with place.chain("owner") as chain:
        chain.grow()
        first = chain.save()["file"]
    prefix = chain.url
    copy_directory(place, "owner", "twin")

    with place.chain("twin"), place.chain("owner"):
        with place.s3.intercepting(lambda method, _, forward: forward() if method == "GET" else None):
            place.refused(REFUSAL, *save("twin", prefix, "--keep", 1))
        place.refused(REFUSAL, "snapshot", "check", prefix, "--datadir", "twin")
        place.run("snapshot", "check", prefix, "--datadir", "owner")
        second = place.run(*save("owner", prefix))["file"]
        with member(place, "stranger", free_ports(2)):
            place.refused(REFUSAL, *save("stranger", prefix))
            place.refused("another genesis", "snapshot", "take-over", prefix, "--datadir", "stranger")

        assert not place.run("snapshot", "take-over", prefix, "--datadir", "twin", "--from", first)["wasWriter"]
        assert place.run("snapshot", "take-over", prefix, "--datadir", "twin")["wasWriter"]
        assert newest(place, prefix) == first
        place.refused(REFUSAL, *save("owner", prefix))
        third = place.run(*save("twin", prefix, "--keep", 1))["file"]

    assert newest(place, prefix) == third
    assert urls(place, prefix) == [first, second, third]


def check_images(place: Workplace) -> None:
    """Disks that have gone back, as in an image of them, delete no backup of the history that they lack."""
    old = previous_release(place)
    for name, first, last in [("imaged", place, place), ("imaged-early", old, old), ("imaged-mixed", place, old)]:
        with first.chain(name) as chain:
            chain.grow()
            chain.save()
            chain.process.stop(SIGKILL)
        copy_directory(place, name, f"{name}-image")
        with last.chain(name) as chain:
            chain.grow(6)
            saved = chain.save("--keep", 1)["file"]

        # The directory itself stays, with the time of its creation.
        for path in (place.work / name).iterdir():
            (shutil.rmtree if path.is_dir() else os.remove)(path)
        for path in (place.work / f"{name}-image").iterdir():
            path.rename(place.work / name / path.name)

        with place.chain(name) as chain:
            # Its log is first shorter than the backup's, and then longer.
            for transaction_count in [1, 12]:
                block = chain.grow(transaction_count)
                place.refused(REFUSAL, *chain.save_command("--keep", 1))
                place.refused(REFUSAL, "snapshot", "check", chain.url, "--datadir", name)
            assert not place.run("snapshot", "take-over", chain.url, "--datadir", name)["wasWriter"]
            later = chain.save("--keep", 1)["file"]
        assert urls(place, chain.url) == [saved, later]
        assert place.verified_blocks(chain.url)[-1] == block


def check_new_chain(place: Workplace) -> None:
    """A chain that was founded again from the same genesis can neither save to the prefix nor take it over."""
    prefix, port = "s3://backups/founded", free_ports(2)
    with member(place, "lost", port):
        until("a block", lambda: RpcClient(port).call("eth_blockNumber") != "0x0")
        saved = place.run(*save("lost", prefix))["file"]
    # Blocks of one height differ only in their times.
    second = int(time.time())
    until("the next second", lambda: time.time() > second + 1.1)

    with member(place, "founded-again", port):
        place.refused(REFUSAL, *save("founded-again", prefix))
        place.refused("was not restored", "snapshot", "take-over", prefix, "--datadir", "founded-again")
    assert newest(place, prefix) == saved


def check_manual_backups(place: Workplace) -> None:
    """A backup that was made by hand outlives the scheduled ones, until it is deleted."""
    with place.chain("manual") as chain:
        blocks, saved = [], []
        for is_scheduled in [True, False, True, True]:
            blocks.append(chain.grow())
            saved.append(chain.save(*["--scheduled", "--keep", 1] * is_scheduled)["file"])
        assert place.verified_blocks(chain.url) == [blocks[1], blocks[3]]
        assert [backup["isScheduled"] for backup in place.backups(chain.url)] == [False, True]

        place.refused("newest", "snapshot", "delete", saved[3])
        place.refused("one backup", "snapshot", "delete", chain.url)
        place.run("snapshot", "delete", saved[1])
        chain.save("--scheduled", "--keep", 1)
        assert place.verified_blocks(chain.url) == [blocks[3]]
        assert len([name for name in place.s3.names(chain.data_folder()) if "position" in name]) == 1


def check_moved_member(place: Workplace) -> None:
    """A member on a new disk saves for its cluster, but a copy of all members does not, even at the same addresses."""
    prefix = "s3://backups/moved"
    ports = {number: free_ports(2) for number in [1, 2, 3]}
    members = ",".join(member_address(port, number) for number, port in ports.items())

    @contextmanager
    def cluster(*datadirs: str) -> Iterator[None]:
        with ExitStack() as stack:
            for (number, port), datadir in zip(ports.items(), datadirs, strict=True):
                stack.enter_context(member(place, datadir, port, number=number, members=members))
            until("the members are ready", lambda: all(RpcClient(port).request("/readyz")[0] == 200 for port in ports.values()))
            yield

    def is_saved(datadir: str) -> bool:
        with place.start(*save(datadir, prefix)) as command:
            command.communicate()
            return command.returncode == 0

    with cluster("a1", "a2", "a3"):
        for datadir in ["a1", "a2"]:
            until("a member saves", partial(is_saved, datadir))
    for number in ports:
        copy_directory(place, f"a{number}", f"b{number}")

    with cluster("b1", "b2", "b3"):
        for datadir in ["b1", "b2"]:
            place.refused(REFUSAL, *save(datadir, prefix))
    with cluster("b1", "a2", "a3"):
        until("the moved member saves", lambda: is_saved("b1"))


def check_previous_prefix(place: Workplace) -> None:
    """A cluster keeps the prefix that it had under 0.9.0, even if its copy saves first, and both releases save there in turns."""
    old, prefix, port = previous_release(place), "s3://backups/previous", free_ports(2)
    with member(old, "kept", port):
        saved = [old.run(*save("kept", prefix))["file"]]
    assert newest(place, prefix) == saved[0]
    copy_directory(place, "kept", "kept-copy")
    with member(place, "kept-copy", free_ports(2)):
        place.refused(REFUSAL, *save("kept-copy", prefix, "--keep", 1))

    for node, command in [(place, place), (old, old), (old, place), (place, place)]:
        with member(node, "kept", port):
            result = command.run(*save("kept", prefix, "--keep", 3))
        assert result["warnings"] == []
        saved.append(result["file"])
    assert urls(place, prefix) == saved[-3:]
    assert len(place.verified_blocks(prefix)) == 3
    assert place.run("snapshot", "list", prefix)["writer"]["members"] == [f"127.0.0.1:{port + 1}"]


def check_previous_devnet(place: Workplace) -> None:
    """A development chain of 0.9.0, whose ports prove nothing, keeps its prefix from a later copy."""
    with previous_release(place).chain("early") as chain:
        chain.grow()
        chain.save()
    # The server's times have whole seconds.
    second = int(time.time())
    until("the next second", lambda: time.time() > second + 1.1)
    copy_directory(place, "early", "early-copy")

    with place.chain("early-copy"):
        place.refused(REFUSAL, *save("early-copy", chain.url, "--keep", 1))
    with place.chain("early") as original:
        original.save()


def check_shared_prefix(place: Workplace) -> None:
    """Two clusters that shared a prefix under 0.9.0 keep saving, and a restore lists both, until one takes it over."""
    old, prefix = previous_release(place), "s3://backups/shared"
    ports = {name: free_ports(2) for name in ["left", "right"]}
    for name, port in ports.items():
        with member(old, name, port):
            old.run(*save(name, prefix))

    with member(place, "left", ports["left"]), member(place, "right", ports["right"]):
        results = [place.run(*save(name, prefix, "--keep", 1)) for name in ports]
        for result in results:
            assert REFUSAL in result["warnings"][0]
            place.refused(result["file"], "snapshot", "verify", prefix)
        assert place.run("snapshot", "list", prefix)["writer"] is None

        place.run("snapshot", "take-over", prefix, "--datadir", "left")
        assert newest(place, prefix) == results[0]["file"]
        place.refused(REFUSAL, *save("right", prefix))
        assert place.run(*save("left", prefix))["warnings"] == []


def check_replaced_members(place: Workplace) -> None:
    """A schedule keeps its prefix although every member is replaced between two saves."""
    prefix, first, second = "s3://backups/replaced", free_ports(2), free_ports(2)
    schedule = ["--backup-url", prefix]

    def writer_addresses() -> Json:
        return (place.run("snapshot", "list", prefix)["writer"] or {}).get("members")

    with member(place, "leaving", first, *schedule) as leaving:
        until("the first backup", lambda: urls(place, prefix))
        place.run("member", "add", member_address(second, 2), "--datadir", "leaving")
        members = f"{member_address(first)},{member_address(second, 2)}"
        with member(place, "joining", second, *schedule, "--bootstrap", "false", number=2, members=members):
            until("the new member is ready", lambda: RpcClient(second).request("/readyz")[0] == 200)
            until("the writer's record has both", lambda: len(writer_addresses()) == 2)
            place.run("member", "promote", 2, "--datadir", "leaving")
            place.run("member", "remove", 1, "--datadir", "joining")
            leaving.stop(SIGKILL)
            until("the writer's record follows", lambda: writer_addresses() == [f"127.0.0.1:{second + 1}"])
            place.run(*save("joining", prefix))
    assert len({backup["cluster"] for backup in place.backups(prefix)}) == 1


CHECKS = [
    check_copies,
    check_images,
    check_new_chain,
    check_manual_backups,
    check_moved_member,
    check_previous_prefix,
    check_previous_devnet,
    check_shared_prefix,
    check_replaced_members,
]
