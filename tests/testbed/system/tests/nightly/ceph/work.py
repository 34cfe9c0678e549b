"""Makes and changes the image rbd/vm1 in Ceph, and takes its export apart.

work.py create SEED SNAPSHOTS   a clone with that many snapshots, between which it is written, discarded and resized at random
work.py change SEED             one more round of that, without a snapshot
work.py split FILE              writes the differences in an export of format 2 to part-00, part-01 and so on
"""

import os
import random
import sys

import rados
import rbd

MIB = 1 << 20
SECTOR = 512
OBJECT_ORDER = 20


def change(image, chance):
    for _ in range(chance.randrange(1, 30)):
        size = image.size()
        unit = chance.choice([1, SECTOR, 4096, MIB])
        offset = chance.randrange(size) // unit * unit
        length = min(size - offset, max(unit, chance.randrange(chance.choice([8192, 3 * MIB])) // unit * unit))

        action = chance.randrange(10)
        if action < 5:
            image.write(chance.randbytes(length), offset)
        elif action < 6:
            image.write(bytes(length), offset)
        elif action < 9:
            image.discard(offset, length)
        else:
            image.resize(chance.randrange(4 * MIB, 40 * MIB) // SECTOR * SECTOR)


def create(pool, chance, snapshots):
    rbd.RBD().create(pool, "gold", 24 * MIB, order=OBJECT_ORDER)
    with rbd.Image(pool, "gold") as gold:
        gold.write(chance.randbytes(12 * MIB), 0)
        gold.create_snap("v1")
        gold.protect_snap("v1")
    rbd.RBD().clone(pool, "gold", "v1", pool, "vm1", order=OBJECT_ORDER)

    with rbd.Image(pool, "vm1") as image:
        for number in range(snapshots):
            change(image, chance)
            image.create_snap(f"day {number}")
        image.protect_snap("day 0")


def split(path):
    banner = b"rbd diff v2\n"
    with open(path, "rb") as export:
        parts = export.read().split(banner)[1:]
    for number, part in enumerate(parts):
        with open(f"part-{number:02}", "wb") as file:
            file.write(banner + part)


def main(verb, argument, snapshots=0):
    if verb == "split":
        split(argument)
        return

    chance = random.Random(verb + argument)
    with rados.Rados(conffile=os.environ["CEPH_CONF"]) as cluster, cluster.open_ioctx("rbd") as pool:
        if verb == "create":
            create(pool, chance, int(snapshots))
        else:
            with rbd.Image(pool, "vm1") as image:
                change(image, chance)


main(*sys.argv[1:])
