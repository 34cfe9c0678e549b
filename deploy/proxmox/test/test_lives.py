"""Whole lives of guests: no task fails, no running guest loses its disk, and nothing is left.

LIFE_SEEDS names other seeds. A seed fixes the tasks and which of them run at once, but not their timing.
"""

from __future__ import annotations

import itertools
import os
import random
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import pytest
from lives import DISK, Guest, Proxmox
from pve import CONFIG, STORAGES

from rig import CommandError, Host, Rig

SEEDS = [int(seed) for seed in os.environ.get("LIFE_SEEDS", "1 2").split()]
ROUNDS = 24
TASKS_AT_ONCE = 3
GUESTS_MAX = 5
SNAPSHOTS_MAX = 2
POWER_CUT_EVERY = 10
RESTART_CHANCE = 0.3

Task = partial[None]


@pytest.fixture
def proxmox(rig: Rig, source: Path, tmp_path: Path) -> Iterator[Proxmox]:
    CONFIG.write_text(f"{STORAGES}\ndrystone: own\n\tpool hdd\n\tdrystone-cluster {rig.addresses}\n")
    yield (cluster := Proxmox(rig, source, tmp_path))
    cluster.close()


def describe(task: Task) -> str:
    def word(argument: object) -> str:
        if isinstance(argument, Guest):
            return f"{argument.vmid} ({'running' if argument.machine else 'stopped'} on {argument.host.name})"
        return argument.name if isinstance(argument, Host) else str(argument)

    subject = getattr(task.func, "__self__", None)
    return " ".join([task.func.__name__, *map(word, [subject] if isinstance(subject, Host) else task.args)])


def run(*tasks: Task) -> None:
    print(" | ".join(map(describe, tasks)), flush=True)
    with ThreadPoolExecutor(max(len(tasks), 1)) as pool:
        for done in [pool.submit(task) for task in tasks]:
            done.result()


def finish(proxmox: Proxmox) -> None:
    """Verifies every guest, and destroys it."""
    guests = sorted(proxmox.guests.values(), key=lambda guest: guest.vmid)
    ordinary = [guest for guest in guests if not guest.is_template]
    run(*(partial(proxmox.start, guest) for guest in ordinary if not guest.machine))
    run(*(partial(proxmox.stop, guest) for guest in ordinary))
    run(*(partial(proxmox.destroy, guest) for guest in ordinary))
    run(*(partial(proxmox.destroy, guest) for guest in guests if guest.is_template))
    proxmox.rig.assert_empty()


class Director:
    """Chooses among the tasks that Proxmox would accept."""

    def __init__(self, proxmox: Proxmox, seed: int) -> None:
        self.proxmox = proxmox
        self.dice = random.Random(seed)
        self.vmids = itertools.count(100)
        # With drystone-nbd, qemu-img and Proxmox VE 8's machines do not outlive the attach service.
        self.has_nbd = seed % 2 == 0
        self.storages = ("dev", "nbd" if self.has_nbd else "own")

    def _host(self, other_than: Host | None = None) -> Host:
        return self.dice.choice([host for host in self.proxmox.rig.hosts if host is not other_than])

    def creation(self) -> Task:
        create = self.dice.choice([self.proxmox.create, self.proxmox.create, self.proxmox.create_container])
        return partial(create, next(self.vmids), self._host(), self.dice.choice(self.storages))

    def _clone(self, guest: Guest, snapshot: str | None = None) -> Task:
        storage = self.dice.choice([*self.storages, *([None] if guest.is_template else [])])
        return partial(self.proxmox.clone, guest, next(self.vmids), self._host(), storage, snapshot)

    def _choices(self, guest: Guest, *, has_room: bool) -> list[Task]:
        proxmox = self.proxmox
        storage = self.dice.choice(self.storages)
        disk = guest.volumes[guest.disk]
        tasks = 3 * [partial(proxmox.migrate, guest, self._host(guest.host))] + [partial(proxmox.back_up, guest)]

        if len(guest.snapshots) < SNAPSHOTS_MAX:
            with_memory = bool(guest.machine) and not guest.is_container and self.dice.random() < 0.5
            tasks += 2 * [partial(proxmox.snapshot, guest, with_memory=with_memory)]
        for name in guest.snapshots:
            tasks += 2 * [partial(proxmox.roll_back, guest, name)] + [partial(proxmox.delete_snapshot, guest, name)]
            tasks += [self._clone(guest, name)] if has_room else []

        if not (guest.machine and disk.storage == "nbd" and not guest.is_container):
            tasks.append(partial(proxmox.resize, guest))
        if not guest.snapshots and storage != disk.storage and not (guest.machine and guest.is_container):
            tasks += 2 * [partial(proxmox.move_disk, guest, storage)]
        if guest.machine:
            return tasks + 3 * [partial(proxmox.stop, guest)]

        tasks += 5 * [partial(proxmox.start, guest)]
        tasks += [partial(proxmox.restore, guest, storage)] + 2 * [partial(proxmox.destroy, guest)]
        tasks += [self._clone(guest)] if has_room else []
        return tasks + ([] if guest.snapshots else [partial(proxmox.reassign, guest, next(self.vmids))])

    def _restart(self) -> Task:
        if self.has_nbd or self.dice.random() < 0.3:
            return partial(self.proxmox.rig.restart, self.dice.randrange(len(self.proxmox.rig.processes)))
        return partial(self._host().restart_service)

    def round(self, template: Guest) -> list[Task]:
        guests = [guest for _, guest in sorted(self.proxmox.guests.items()) if guest is not template]
        if len(guests) < TASKS_AT_ONCE:
            tasks = [
                self._clone(template) if self.dice.random() < 0.7 else self.creation() for _ in range(TASKS_AT_ONCE)
            ]
        else:
            chosen = self.dice.sample(guests, TASKS_AT_ONCE)
            tasks = [self.dice.choice(self._choices(guest, has_room=len(guests) <= GUESTS_MAX)) for guest in chosen]
        return [*tasks, self._restart()] if self.dice.random() < RESTART_CHANCE else tasks

    def cut_power(self) -> None:
        host = self._host(self.proxmox.rig.a)
        print(f"cut_power {host.name}")
        lost = self.proxmox.cut_power(host)
        for guest in lost:
            guest.host = self._host(host)
        run(*(partial(self.proxmox.start, guest) for guest in lost))
        host.boot()


@pytest.mark.parametrize("seed", SEEDS)
def test_random_lives(proxmox: Proxmox, seed: int) -> None:
    director = Director(proxmox, seed)
    run(partial(proxmox.create, 900, proxmox.rig.a, "dev"), director.creation())
    run(partial(proxmox.make_template, template := proxmox.guests[900]), director.creation())

    for number in range(1, ROUNDS + 1):
        run(*director.round(template))
        if number % POWER_CUT_EVERY == 0:
            director.cut_power()
    finish(proxmox)


def one_life(proxmox: Proxmox, driver: str | None, restart_services: Callable[[], None]) -> None:
    rig = proxmox.rig
    run(partial(proxmox.create, 100, rig.a, "dev"))
    guest = proxmox.guests[100]
    run(partial(proxmox.resize, guest))
    run(partial(proxmox.start, guest))

    device = rig.a.device(guest.volumes[DISK].id.replace(":", "."))
    assert driver is None or Path(device["path"]).resolve().name.startswith(driver)
    if device["resizable"]:
        run(partial(proxmox.resize, guest))
    else:
        with pytest.raises(CommandError, match="shut the guest down"):
            proxmox.resize(guest)

    run(partial(proxmox.snapshot, guest, with_memory=True), partial(restart_services))
    (snapshot,) = guest.snapshots
    run(partial(proxmox.clone, guest, 101, rig.a, "dev", snapshot))
    for host in (rig.b, rig.a):
        run(partial(proxmox.migrate, guest, host))
    run(partial(proxmox.roll_back, guest, snapshot))
    run(partial(proxmox.stop, guest))

    # What host `a` has mapped meanwhile must not keep the guest from its next node.
    run(partial(proxmox.resize, guest))
    run(partial(proxmox.migrate, guest, rig.b))
    run(partial(proxmox.roll_back, guest, snapshot))
    proxmox.cut_power(rig.b)
    guest.host = rig.a
    run(partial(proxmox.start, guest), partial(rig.b.boot))
    run(partial(proxmox.stop, guest))
    run(partial(proxmox.restore, guest, "dev"))
    run(partial(proxmox.destroy, guest))

    run(partial(proxmox.make_template, template := proxmox.guests[101]))
    run(partial(proxmox.clone, template, 102, rig.b, "own"), partial(proxmox.clone, template, 103, rig.a, None))
    finish(proxmox)


def test_one_life(proxmox: Proxmox) -> None:
    one_life(proxmox, None, proxmox.rig.a.restart_service)


@pytest.mark.kernel
@pytest.mark.parametrize("driver", ["nbd", "ublk"])
def test_one_life_on_the_kernels_devices(rig: Rig, proxmox: Proxmox, driver: str) -> None:
    def restart_services() -> None:
        rig.a.restart_service()
        rig.a.restart_watcher()

    rig.a.run("modprobe", "ublk_drv")
    rig.a.restart_watcher()
    settings = rig.a.path("/etc/drystone/attach.env")
    before = settings.read_text()
    settings.write_text(f"{before}DRYSTONE_MAP_DRIVER={driver}\n")
    try:
        one_life(proxmox, driver, restart_services)
    finally:
        settings.write_text(before)
