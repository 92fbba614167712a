"""Ready tasks: grouped by shape. Tasks of one shape fit the same workers, so placement asks once a shape and not once a
task. Which task of a shape is next: see class_queue.py.

A task that must keep away from some workers moves to a side line of its shape, so that the tasks behind it can go to
these workers. Side lines are small, and always in memory.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from math import inf

from taskd.core.tasks.backlog import due_of
from taskd.core.tasks.class_queue import Line, Restriction, rank_of
from taskd.core.tasks.scheduling_class import NO_WORKER, Cap, Shape, ShapeKey, shape_key
from taskd.core.tasks.spec import TaskSpec
from taskd.core.tasks.task import Task

PAGE_TASKS = 1024  # Read from the disk at once, at most. Taking them in blocks the event loop for about 4 ms.
# At least, before shapes without waiting tasks are forgotten, with what was learned of their durations.
SHAPES_KEPT = 1024
WINDOW_MIN = 64  # Tasks of one line in memory.
LINES_USUAL = 16
# Beyond these, a task stays where it is, and the tasks behind it wait until it has started.
SIDE_LINES_MAX = 256
SIDE_TASKS_MAX = 20_000  # In all side lines together: the unfinished entries of two large arrays.


class ReadyQueue:
    """All tasks that could run now if a worker had room.

    Lines with tasks are fresh, or stuck: no worker has room for them that has not got more since. So a long queue in
    front of busy workers costs nothing but what changes. `window`: tasks in memory at most, by line.
    """

    def __init__(self, window: int) -> None:
        self.fresh: dict[Line, None] = {}
        self.stuck: dict[Line, None] = {}
        self.to_refill: dict[Line, None] = {}  # their next pages are wanted
        self.to_evict: dict[Line, None] = {}  # they have tasks in memory that could be on the disk alone
        self.kept_until_s: float | None = None  # UTC; until then tasks that must not run twice are kept back
        self.parked: dict[Cap, dict[Line, None]] = {}  # by the queue or limit that stops them
        # The lowest load up to which a line found no room. It would never find any if tasks of other lines waited at
        # all workers all the time. So these only wait where this line left a slot free.
        self.limit_behind = inf
        self._window = window
        self._shapes: dict[ShapeKey, Shape] = {}
        self._lines: dict[Shape, Line] = {}
        self._side_lines: dict[tuple[Shape, Restriction], Line] = {}  # none is empty
        self._side_line_of: dict[bytes, Line] = {}  # by task id
        self._shapes_max = SHAPES_KEPT

    def shape_of(self, spec: TaskSpec) -> Shape:
        """The shape that a spec has, the same object for equal ones. Raises ValueError for a damaged constraint."""
        key = shape_key(spec)
        shape = self._shapes.get(key)
        if shape is None:
            if len(self._shapes) >= self._shapes_max:
                in_use = self.waiting()
                self._lines = {shape: line for shape, line in self._lines.items() if shape in in_use}
                self._shapes = {key: shape for key, shape in self._shapes.items() if shape in self._lines}
                self._shapes_max = max(SHAPES_KEPT, 2 * len(self._shapes))
            shape = self._shapes[key] = Shape(spec)
            self._lines[shape] = Line(shape, self._line_window)
        return shape

    @property
    def _line_window(self) -> int:
        """All lines together have about as many tasks in memory, however many owners and limits there are."""
        return min(self._window, max(WINDOW_MIN, self._window // (1 + len(self._lines) // LINES_USUAL)))

    def push(self, task: Task) -> None:
        # A shape that was empty for long may have been forgotten since: then the spec says it again.
        if task.shape is None or task.shape not in self._lines:
            task.shape = self.shape_of(task.spec)
        line = self._lines[task.shape]
        line.push(task)
        self._look_at(line)

    def pop(self, line: Line) -> Task:
        """Remove and return the first task of a line."""
        task = line.pop()
        if line.restriction is not None:
            del self._side_line_of[task.id]
        if not line.is_ready or line.needs_refill:
            self._look_at(line)
        return task

    def remove(self, task: Task) -> None:
        """Take out a task that waits, in memory."""
        assert task.shape is not None
        line = self._side_line_of.pop(task.id, self._lines[task.shape])
        line.remove(task)
        self._look_at(line)

    def move(self, task: Task, restriction: Restriction | None) -> Line | None:
        """Move a task to the side line for this restriction, or (None) back to the line of its shape. Returns that
        line, or None if side lines are full."""
        assert task.shape is not None
        if restriction is None:
            self.remove(task)
            self.push(task)
            return self._lines[task.shape]
        key = (task.shape, restriction)
        is_new = key not in self._side_lines
        if len(self._side_line_of) >= SIDE_TASKS_MAX or (is_new and len(self._side_lines) >= SIDE_LINES_MAX):
            return None
        self.remove(task)
        if key not in self._side_lines:
            self._side_lines[key] = Line(task.shape, SIDE_TASKS_MAX, restriction)
        line = self._side_line_of[task.id] = self._side_lines[key]
        line.push(task)
        self._look_at(line)
        return line

    def side_lines(self) -> list[Line]:
        return list(self._side_lines.values())

    def lines(self) -> list[Line]:
        """All lines, also empty ones."""
        return [*self._lines.values(), *self._side_lines.values()]

    def _look_at(self, line: Line) -> None:
        """Something was put into a line, or taken out."""
        if not line.is_ready:
            self.fresh.pop(line, None)
            self.stuck.pop(line, None)
            if line.restriction is not None:
                del self._side_lines[line.shape, line.restriction]
            # Such a worker may never come, and the line would be kept for ever. A side line is never used again.
            if line.parked_by is not None and (line.parked_by == NO_WORKER or line.restriction is not None):
                del self.parked[line.parked_by][line]
                line.parked_by = None
        elif line not in self.fresh and line not in self.stuck and line.parked_by is None:
            self.fresh[line] = None
        if line.needs_refill:
            self.to_refill[line] = None
        if line.has_spilled:
            self.to_evict[line] = None

    # -- On the disk alone ---------------------------------------------------------------------------------------------

    def load(self, spec: TaskSpec, entries: bytes) -> None:
        """Have many tasks of one shape and priority that are on the disk alone."""
        shape = self.shape_of(spec)  # Which may replace the dictionary that the next line reads.
        line = self._lines[shape]
        line.load(spec.priority, entries)
        self._look_at(line)

    def evict(self, is_durable: Callable[[bytes], bool]) -> list[Task]:
        """Remove spilled tasks that are on disk from memory; return them."""
        to_evict, self.to_evict = self.to_evict, {}
        evicted = [task for line in to_evict for task in line.evict(is_durable)]
        self.to_evict.update((line, None) for line in to_evict if line.has_spilled)
        return evicted

    def load_back(self, spec: TaskSpec, task_id: bytes) -> bool:
        """Forget that a task is only on disk, because it comes back to memory. Returns whether it was."""
        shape = self.shape_of(spec)
        line = self._lines[shape]
        if not line.load_back(spec, task_id):
            return False
        self._look_at(line)
        return True

    def next_pages(self, count_max: int) -> list[tuple[Line, list[bytes]]]:
        """The entries of tasks that are to be read, by line, for `arrived`: at most so many in all. Lines for which
        there was no room stay hungry."""
        pages = []
        while self.to_refill and count_max:
            line = next(iter(self.to_refill))
            del self.to_refill[line]
            page = line.next_page(count_max) if line.needs_refill else []
            if page:
                pages.append((line, page))
                count_max -= len(page)
            self._look_at(line)
        return pages

    def arrived(self, line: Line, page: list[bytes], tasks: list[Task]) -> list[Task]:
        """Take in a page read from disk; return the tasks that are still needed."""
        for task in tasks:
            task.shape = line.shape
        came = line.arrived(page, tasks)
        self._look_at(line)
        return came

    def oldest_s(self) -> dict[str, float]:
        """By queue when the oldest task that waits was submitted, UTC."""
        oldest: dict[str, float] = {}
        for line in self.lines():
            entry = line.oldest()
            if entry is not None:
                submitted_s = due_of(entry)[0]
                oldest[line.shape.queue] = min(submitted_s, oldest.get(line.shape.queue, submitted_s))
        return oldest

    # -- Room ----------------------------------------------------------------------------------------------------------

    def found_no_room(self, line: Line, limit: float) -> None:
        """No worker has room for this line, up to this load. From now on only workers that get more room need to be
        asked."""
        if 0 < limit < self.limit_behind:
            self.limit_behind = limit
        if self.fresh.pop(line, self) is None:
            self.stuck[line] = None

    def park(self, line: Line, cap: Cap) -> None:
        """This queue or limit, or NO_WORKER, lets none of these tasks begin. They are skipped until that changes."""
        self.fresh.pop(line, None)
        self.stuck.pop(line, None)
        line.parked_by = cap
        self.parked.setdefault(cap, {})[line] = None

    def unpark(self, caps: Iterable[Cap]) -> None:
        """These queues and limits may let tasks begin again."""
        for cap in caps if self.parked else ():
            for line in self.parked.pop(cap, ()):
                line.parked_by = None
                self._look_at(line)

    def unpark_for(self, could_run: Callable[[Shape], bool]) -> None:
        """A worker is new, or offers something else: ask again for the lines that only it could run."""
        for line in [line for line in self.parked.get(NO_WORKER, ()) if could_run(line.shape)]:
            del self.parked[NO_WORKER][line]
            line.parked_by = None
            self._look_at(line)

    def is_kept_back(self, shape: Shape) -> bool:
        """Whether its tasks may have run, as far as we know, and must not run twice."""
        return self.kept_until_s is not None and shape.runs_once

    def ask_all_again(self) -> None:
        """Ask all workers again, because what counts as room has changed."""
        self.fresh |= self.stuck
        self.stuck.clear()

    def position(self, task: Task, compare: Callable[[Shape], int]) -> int:
        """How many ready tasks come before this one. `compare`: whether all tasks of a shape do (above 0), those of a
        better rank (0), or none."""
        rank, count = rank_of(task), 0
        for line in self.lines():
            first = compare(line.shape)
            if first >= 0 and (line.parked_by is None or line.shape is task.shape):
                count += len(line) if first else line.count_before(rank)
        return count

    def first(self, shape: Shape) -> bytes:
        """The id of the task of this shape that goes first; empty if none is in memory."""
        task = self.first_task(shape)
        return task.id if task is not None else b""

    def first_task(self, shape: Shape) -> Task | None:
        """The task of this shape that goes first; None if none is in memory."""
        lines = [self._lines[shape], *(line for line in self._side_lines.values() if line.shape is shape)]
        return min(filter(None, map(Line.first, lines)), key=rank_of, default=None)

    def waiting(self) -> dict[Shape, int]:
        """How many tasks wait, by shape. Takes time in proportion to the number of shapes."""
        counts = {shape: count for shape, line in self._lines.items() if (count := len(line))}
        for line in self._side_lines.values():
            counts[line.shape] = counts.get(line.shape, 0) + len(line)
        return counts
