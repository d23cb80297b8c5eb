"""Writes the commands that save or discard anonymous volumes, which new storage would hide (pure).

Invariant: no printed command replaces a volume that has data.

Source: decision 0074.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence

from cluster.stack.storage.image_volumes import ServiceVolumes
from cluster.stack.storage.volume_facts import AnonymousVolume


def refusal(
    service: ServiceVolumes, volumes: Sequence[AnonymousVolume], existing: Collection[str]
) -> str:
    """Return why a service cannot be deployed, with commands that keep or discard its data.

    Args:
        service: The service.
        volumes: The volumes that would be hidden. Of two for a path and slot, the last wins.
        existing: The names of the volumes that may have data, which no copy may replace.
    """
    # An anonymous volume ends with its task, unless it is created by name before the task stops.
    unretained = [it for it in volumes if not it.is_retained]
    retain = [f"volume create --node {it.node} {it.name}" for it in unretained]
    stop = _stop_commands(service)
    new_slots = _new_slots(volumes, service.replicas)
    copy: list[str] = []
    notes = ""
    for volume in volumes:
        destination = service.restorable_volume(volume.target, new_slots[volume.slot])
        command, note = _copy(volume, destination, existing)
        copy.append(command)
        if note:
            notes += f"\n  {note}"
    remove = [f"volume rm --force --node {it.node} {it.name}" for it in volumes]
    paths = ", ".join(sorted({it.target for it in volumes}))
    return (
        f"{service.name} has data in an anonymous volume at {paths}, which this deployment would "
        f"hide.\n  To keep it, run:\n{_script(retain + stop + copy + remove)}{notes}"
        f"\n  To discard it, run:\n{_script(stop + remove)}"
        "\n  Then deploy again, which starts the service even if it has completed."
    )


def _stop_commands(service: ServiceVolumes) -> list[str]:
    """Return the commands after which no task writes to the volumes."""
    if service.deployed is None:
        return []
    if service.deployed.get("Mode.Replicated") is None:  # no other mode can be scaled
        return [f"service rm {service.name}"]
    return [f"service scale {service.name}=0"]


def _new_slots(volumes: Sequence[AnonymousVolume], replicas: int) -> dict[int, int]:
    """Return the slot that gets the data of each earlier slot.

    Scaling can leave gaps, as in slots 1 and 3 of two replicas. The service starts again with slots
    1 and 2, so a copy for slot 3 would never be mounted.
    """
    slots = sorted({it.slot for it in volumes})
    if slots[-1] > replicas:
        return {slot: number for number, slot in enumerate(slots, 1)}
    return {slot: slot for slot in slots}


def _copy(
    volume: AnonymousVolume, destination: str | None, existing: Collection[str]
) -> tuple[str, str]:
    """Return the command that saves an anonymous volume, and a note unless the replica gets it."""
    export = f"volume export --from {volume.node} {volume.name}"
    if destination is None:
        archive = f"{volume.name:.12}.tar"
        note = f"Then unpack the directory `data` of {archive} into the storage of {volume.target}."
        return f"{export} >{archive}", note
    note = ""
    if destination in existing:
        aside = f"{destination}-from-{volume.name:.12}"
        note = (
            f"The replica then starts with the data that {destination} already has. That of the "
            f"anonymous volume is kept in the volume {aside}, which you can mount instead."
        )
        destination = aside
    return f"{export} | hivewire volume restore --force --node {volume.node} {destination}", note


def _script(commands: Iterable[str]) -> str:
    return " &&\n".join(f"    hivewire {it}" for it in commands)
