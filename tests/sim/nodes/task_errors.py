"""Raises an error inside any task of a node, at the point where it waits. The product has no hook for this."""

import outcome
import trio

from tests.sim.nodes.system import RUNNING_AS

# Most tasks of this service end the process. Those of the other vital services are fakes here.
VITAL = "replicated state"


class InjectedError(Exception):
    pass


def is_vital(key):
    service, place = key
    return service == VITAL and not place.startswith(("Lineage.", "Broadcaster.", "HeldAck.", "ClockWatch."))


def is_injected(error):
    return BaseExceptionGroup("", [error]).split(InjectedError)[1] is None


def waiting_tasks(world, index):
    return tasks_below(world[index].tasks(), world.hypervisors[index])


def tasks_below(services, hypervisor=None):
    """Return a node's tasks by the name of their service and the product function in which they wait."""
    declared, found = {service.name for service in services}, {}

    def visit(task, service):
        if task.context is not None and task.context.get(RUNNING_AS) is hypervisor:
            service = service or (task.name if task.name in declared else "")
            if service and (place := _waiting_place(task)):
                found.setdefault((service, place), task)
        children = (child for nursery in task.child_nurseries for child in nursery.child_tasks)
        for child in sorted(children, key=lambda each: each._counter):
            visit(child, service)

    visit(trio.lowlevel.current_root_task(), "")
    return found


def _waiting_place(task):
    """Return the task's own functions from the outside in. It is empty for a fake, and for a task that only awaits others."""
    frames = [(frame.f_globals["__name__"], frame.f_code.co_qualname) for frame, _ in task.iter_await_frames()]
    own = [(module, name) for module, name in frames if module.startswith(("formation.", "tests."))]
    if _is_pausing(frames):
        return ""
    own = [each for each in own if each[0] not in ("formation.supervision", "tests.sim.nodes.clock")]
    is_waiting_for_children = any(name == "Nursery._nested_child_finished" for _, name in frames)
    is_in_thread = any(module == "trio._threads" for module, _ in frames)
    if not own or is_waiting_for_children or is_in_thread or task._abort_func is None or _is_below_fake(task):
        return ""
    return " > ".join(name for _, name in own[:2]) + _supervised_name(task)


def _is_pausing(frames):
    """Whether the supervisor itself waits, before a restart."""
    return [module for module, _ in frames if module.startswith("formation.")][-1:] == ["formation.supervision"]


def _is_below_fake(task):
    """Whether a task belongs to the fake network or hypervisor. The search ends at the task that a feature declares."""
    while task.parent_nursery is not None and "." in task.name:
        if task.name.startswith(("formation.testing.", "tests.")):
            return True
        task = task.parent_nursery.parent_task
    return False


def _supervised_name(task):
    names = [frame.f_locals["task"] for frame, _ in task.iter_await_frames() if frame.f_code.co_name == "supervise"]
    return f" ({names[-1]})" if names else ""


def raise_in(task):
    """Return whether the task's wait could be interrupted."""
    if task._abort_func(None) is not trio.lowlevel.Abort.SUCCEEDED:
        return False
    trio.lowlevel.reschedule(task, outcome.Error(InjectedError("a secret")))
    return True
