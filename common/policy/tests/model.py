#!/usr/bin/env python3
"""Compares the crate's schedules and retention with an independent, naive model of the documented behaviour.

The model tests each minute of local time, as cron does, and evaluates each snapshot separately. Policies, dates and
failures are random. Each mismatch is printed with its JSON question, which can be replayed with `examples/answers.rs`.

    python3 common/policy/tests/model.py --cases 10000 --seed 1
"""

from __future__ import annotations

import argparse
import json
import random
import subprocess
import sys
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import asdict, dataclass
from datetime import date, datetime, timedelta
from itertools import islice
from typing import Any
from zoneinfo import ZoneInfo, available_timezones

# Durations in milliseconds.
MINUTE = 60_000
HOUR = 60 * MINUTE
DAY = 24 * HOUR
DAY_MINUTES = 24 * 60
EPOCH = date(1970, 1, 1)
RETRY_DELAYS = (10 * MINUTE, 30 * MINUTE, 90 * MINUTE)
LATENESS_MAX = HOUR
MISSED_MAX = 100
# Maximum number of mismatches printed for each kind of question.
PRINTED_MAX = 5


class Zone:
    """A time zone. Its methods count minutes since 1970: `minute` in UTC, and `local` in local time."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.info = ZoneInfo(name)
        self.constant_offsets: dict[int, int | None] = {}
        self.transitions_by_day: dict[int, list[int]] = {}

    def offset(self, minute: int) -> int:
        delta = datetime.fromtimestamp(minute * 60, self.info).utcoffset()
        return int((delta or timedelta()).total_seconds() // 60)

    def constant_offset(self, minute: int) -> int | None:
        """The UTC offset throughout that day and the minute before it, or None if it changes."""
        day = minute // DAY_MINUTES
        if day not in self.constant_offsets:
            probes = {self.offset(day * DAY_MINUTES + at) for at in (-1, 480, 960, DAY_MINUTES - 1)}
            self.constant_offsets[day] = probes.pop() if len(probes) == 1 else None
        return self.constant_offsets[day]

    def local(self, minute: int) -> int:
        constant = self.constant_offset(minute)
        return minute + (self.offset(minute) if constant is None else constant)

    def transitions(self, day: int) -> list[int]:
        """The minutes of a day at which the UTC offset changes."""
        if self.constant_offset(day * DAY_MINUTES) is not None:
            return []
        if day not in self.transitions_by_day:
            minutes = range(day * DAY_MINUTES, (day + 1) * DAY_MINUTES)
            self.transitions_by_day[day] = [at for at in minutes if self.offset(at) != self.offset(at - 1)]
        return self.transitions_by_day[day]

    def newly_reached(self, minute: int) -> range:
        """The local times that the clock reaches or skips for the first time at that minute."""
        day = minute // DAY_MINUTES
        transitions = [transition for near in (day - 1, day) for transition in self.transitions(near) if transition <= minute]
        highest = max(self.local(at - 1) for at in (minute, *transitions))
        return range(highest + 1, self.local(minute) + 1)

    def first_reaching(self, local: int) -> int:
        """The first minute at which the clock shows that local time or has skipped it."""
        minute = local - 16 * 60
        while local not in self.newly_reached(minute):
            behind = local - self.local(minute)
            minute += max(behind - 26 * 60, 1) if behind > 0 else 1
            if self.constant_offset(minute) is not None and behind > 60:
                minute = min(minute + behind - 60, (minute // DAY_MINUTES + 1) * DAY_MINUTES)
        return minute


def parse_cron_field(text: str, low: int, high: int, names: str = "") -> set[int]:
    """Returns the values that a cron field matches."""
    words = names.split()
    found: set[int] = set()
    for part in text.lower().split(","):
        span, _, step = part.partition("/")
        if span == "*":
            first, last = low, high
        else:
            ends = [words.index(end) + low if end in words else int(end) for end in span.split("-")]
            first, last = ends[0], ends[-1]
        found.update(range(first, last + 1, int(step or 1)))
    return found


class Cron:
    NAMES = {
        "@hourly": "0 * * * *",
        "@daily": "0 0 * * *",
        "@weekly": "0 0 * * 0",
        "@monthly": "0 0 1 * *",
        "@yearly": "0 0 1 1 *",
    }

    def __init__(self, text: str) -> None:
        minute, hour, day, month, weekday = self.NAMES.get(text, text).split()
        self.minutes = parse_cron_field(minute, 0, 59)
        self.hours = parse_cron_field(hour, 0, 23)
        self.days = parse_cron_field(day, 1, 31)
        self.months = parse_cron_field(month, 1, 12, "jan feb mar apr may jun jul aug sep oct nov dec")
        self.weekdays = {number % 7 for number in parse_cron_field(weekday, 0, 7, "sun mon tue wed thu fri sat")}
        self.either_day = day != "*" and weekday != "*"
        # Other schedules name specific hours. They run exactly once, even if the clock skips or repeats the hour.
        self.is_hourly = hour.startswith("*")

    def matches_day(self, local: int) -> bool:
        day = EPOCH + timedelta(days=local // DAY_MINUTES)
        tests = day.day in self.days, day.isoweekday() % 7 in self.weekdays
        return day.month in self.months and (any(tests) if self.either_day else all(tests))

    def matches(self, local: int) -> bool:
        return local % 60 in self.minutes and local // 60 % 24 in self.hours and self.matches_day(local)

    def is_due(self, zone: Zone, minute: int) -> bool:
        return any(map(self.matches, [zone.local(minute)] if self.is_hourly else zone.newly_reached(minute)))

    def times(self, zone: Zone, after: int) -> Iterator[int]:
        minute = after // MINUTE + 1
        end = minute + 12 * 366 * DAY_MINUTES
        while minute < end:
            offset = zone.constant_offset(minute)
            tomorrow = DAY_MINUTES - minute % DAY_MINUTES
            local = minute + (offset or 0)
            if offset is not None and not self.matches_day(local):
                minute += min(DAY_MINUTES - local % DAY_MINUTES, tomorrow)
            elif offset is not None and local // 60 % 24 not in self.hours:
                minute += min(60 - local % 60, tomorrow)
            else:
                if self.is_due(zone, minute):
                    yield minute * MINUTE
                    end = minute + 12 * 366 * DAY_MINUTES
                minute += 1


def parse_duration(text: str) -> int:
    return int(text[:-1]) * {"s": 1000, "m": MINUTE, "h": HOUR, "d": DAY, "w": 7 * DAY}[text[-1]]


@dataclass
class Run:
    planned: int
    begins: int
    missed: int = 0
    is_retry: bool = False


class SourceSchedule:
    """The backup times of one source, in milliseconds. `offset` is its delay within the policy's spread."""

    def __init__(self, policy: dict[str, Any], zone: Zone, offset: int) -> None:
        self.schedule: str = policy["schedule"]
        self.zone, self.offset = zone, offset
        self.skips_missed = policy.get("missed") == "skip"
        self.window: tuple[int, int] | None = None
        if window := policy.get("window"):
            opens, closes = (int(end[:-3]) * 60 + int(end[-2:]) for end in window.split("-"))
            self.window = opens, closes

    def times(self, after: int) -> Iterator[int]:
        """Yields the scheduled times of the source's runs."""
        after -= self.offset
        if not self.schedule.startswith("@every "):
            yield from (time + self.offset for time in Cron(self.schedule).times(self.zone, after))
            return
        step = parse_duration(self.schedule.removeprefix("@every "))
        while True:
            after = (after // step + 1) * step
            yield after + self.offset

    def next_in_window(self, at: int) -> int:
        """The first time from `at` on that is within the window.

        A window that the clock skips entirely opens after the jump and keeps its length.
        """
        if not self.window:
            return at
        opens, closes = self.window
        duration = (closes - opens) % DAY_MINUTES
        midnight = self.zone.local(at // MINUTE) // DAY_MINUTES * DAY_MINUTES - DAY_MINUTES
        while True:
            first, last = (self.zone.first_reaching(midnight + opens + delta) for delta in (0, duration))
            last = last if last > first else first + duration
            if at < last * MINUTE:
                return max(at, first * MINUTE)
            midnight += DAY_MINUTES

    def start_time(self, at: int, now: int) -> int | None:
        """The start time, as of `now`, of a run that is due at `at`, or None if the run is skipped."""
        wanted = self.next_in_window(at)
        begins = wanted if wanted > now else self.next_in_window(now)
        return None if self.skips_missed and begins > wanted + LATENESS_MAX else begins

    def next(self, planned: int, now: int, failures: int = 0, failed_at: int = 0) -> Run | None:
        """The next run after the one that was scheduled for `planned`."""
        if planned > now:
            return Run(now, self.next_in_window(now))
        upcoming, due, missed = None, None, -1
        for time in self.times(planned):
            if time > now:
                upcoming = Run(time, self.next_in_window(time))
                break
            due, missed = time, missed + 1
        if due is not None:
            begins = self.start_time(due, now)
            if begins is not None:
                upcoming = Run(due, begins, min(missed, MISSED_MAX))
        if 1 <= failures <= len(RETRY_DELAYS):
            begins = self.start_time(min(failed_at, now) + RETRY_DELAYS[failures - 1], now)
            if begins is not None and (not upcoming or begins < upcoming.begins):
                return Run(planned, begins, 0, True)
        return upcoming

    def following(self, run: Run, now: int, count: int) -> list[int]:
        """The start times of the runs after `run`, if the controller is never down."""
        starts: list[int] = []
        planned, now = run.planned, max(run.begins, now)
        while len(starts) <= count:
            # The same run also covers any other run that is due by then.
            if (overlapping := self.next(planned, now)) and overlapping.begins <= now:
                planned = overlapping.planned
            starts.append(now)
            upcoming = self.next(planned, now)
            if not upcoming:
                break
            planned, now = upcoming.planned, upcoming.begins
        return starts[1:]

    def overdue_at(self, finished: int) -> int | None:
        """The next run's start plus a quarter of the interval between runs, limited to between 15 minutes and 6 hours."""
        times = self.times(finished)
        planned = next(times, None)
        if planned is None:
            return None
        between = next(times, planned) - planned
        return self.next_in_window(planned) + min(max(between // 4, 15 * MINUTE), 6 * HOUR)


@dataclass
class Snapshot:
    at: int
    monotonic: int | None  # The time on a clock that date changes do not affect, if known.
    is_complete: bool


def period(rule: str, zone: Zone, at: int) -> object:
    minute = at // MINUTE
    local = zone.local(minute)
    day = EPOCH + timedelta(days=local // DAY_MINUTES)
    return {
        "hourly": (local // 60, local - minute),
        "daily": day,
        "weekly": day.isocalendar()[:2],
        "monthly": (day.year, day.month),
        "yearly": day.year,
    }[rule]


def retention_reasons(snapshots: list[Snapshot], keep: dict[str, Any], zone: Zone) -> list[set[str]]:
    """Returns the rules that retain each snapshot. The snapshots are ordered newest first."""
    reasons: list[set[str]] = [set() for _ in snapshots]
    complete = [index for index, snapshot in enumerate(snapshots) if snapshot.is_complete]

    def age(snapshot: Snapshot) -> int:
        date_age = snapshots[0].at - snapshot.at
        has_monotonic = snapshots[0].monotonic is not None and snapshot.monotonic is not None
        monotonic_age = (snapshots[0].monotonic or 0) - (snapshot.monotonic or 0) if has_monotonic else max(date_age, 0)
        return monotonic_age if date_age < 0 else min(date_age, monotonic_age)

    for index in [0, *complete[:1]]:
        reasons[index].add("newest")
    last = keep.get("last", 0)
    for index in [*range(len(snapshots))[:last], *complete[:last]]:
        reasons[index].add("last")
    for index, snapshot in enumerate(snapshots):
        if "within" in keep and age(snapshot) <= parse_duration(keep["within"]):
            reasons[index].add("within")
    for rule in ("hourly", "daily", "weekly", "monthly", "yearly"):
        count = keep.get(rule, 0)
        if not count:
            continue
        counts_current = rule in ("hourly", "daily")
        keys = [period(rule, zone, snapshot.at) for snapshot in snapshots]
        order = list(dict.fromkeys(keys))
        slots_used = 0
        for rank, key in enumerate(order):
            members = [index for index, other in enumerate(keys) if other == key]
            chosen = next((index for index in members if snapshots[index].is_complete), members[0])
            snapshot = snapshots[chosen]
            is_over = period(rule, zone, snapshot.at + age(snapshot)) != key
            if slots_used == count:
                break
            if snapshot.is_complete and snapshot.at <= snapshots[0].at:
                slots_used += counts_current if rank == 0 else is_over
            elif rank >= count + (not counts_current):
                continue
            reasons[chosen].add(rule)
    shortfall = keep.get("at_least", 3) - sum(bool(reasons[index]) for index in complete)
    for index in [index for index in complete if not reasons[index]][: max(shortfall, 0)]:
        reasons[index].add("at_least")
    return reasons


class Calendar:
    """Generates random times, mostly near a UTC offset change, a leap day or New Year."""

    ODD_ZONES = """Europe/Berlin America/New_York Australia/Lord_Howe Europe/London Europe/Dublin Africa/Casablanca Africa/Cairo
        America/Havana America/Santiago America/Sao_Paulo America/Asuncion America/Nuuk America/Scoresbysund America/Caracas
        America/St_Johns Antarctica/Troll Antarctica/Casey Antarctica/Vostok Asia/Beirut Asia/Gaza Asia/Kathmandu
        Asia/Pyongyang Asia/Tehran Asia/Amman Asia/Kolkata Europe/Istanbul Europe/Moscow Europe/Volgograd Pacific/Apia
        Pacific/Chatham Pacific/Fakaofo Pacific/Kiritimati Pacific/Kwajalein Pacific/Norfolk UTC""".split()

    def __init__(self, rng: random.Random) -> None:
        self.rng = rng
        self.all = sorted(name for name in available_timezones() if "/" in name)
        self.zones: dict[str, Zone] = {}

    def zone(self) -> Zone:
        name = self.rng.choice(self.ODD_ZONES if self.rng.random() < 0.7 else self.all)
        return self.zones.setdefault(name, Zone(name))

    def time(self, zone: Zone) -> int:
        rng = self.rng
        year = rng.choice((rng.randint(1985, 2060), rng.randint(2024, 2030)))
        begin = (date(year, 1, 1) - EPOCH).days
        days = [day for day in range(begin, begin + 366) if zone.transitions(day)] if rng.random() < 0.6 else []
        days = days or [begin, begin + 58, begin + rng.randrange(366)]
        return rng.choice(days) * DAY + rng.randint(-36 * 60, 48 * 60) * MINUTE + rng.choice((0, 0, rng.randrange(MINUTE)))


def random_schedule(rng: random.Random) -> str:
    if rng.random() < 0.15:
        return rng.choice((*Cron.NAMES, "@every 6h", "@every 45m", "@every 7d", "@every 26h"))
    hour = str(rng.choice((0, 1, 2, 2, 3, rng.randrange(24))))
    minute = str(rng.choice((0, 30, rng.randrange(60))))
    minute = rng.choice((minute, minute, minute, "*/20", "*/7", "5,35", "10-50/20"))
    hour = rng.choice((hour, hour, hour, hour, "*", "*/2", "*/5", f"{hour},13", "1-4", "22-23", "0-23/6"))
    day, month, weekday = "*", "*", "*"
    if rng.random() < 0.3:
        day = rng.choice((str(rng.randint(1, 31)), "31", "29", "1,15", "*/2", "25-31"))
    if rng.random() < 0.3:
        weekday = rng.choice((str(rng.randint(0, 7)), "mon-fri", "sun", "1,4", "6-7", "sat"))
    if rng.random() < 0.1:
        month = rng.choice(("feb", "3", "10-12", "*/3", "mar,oct"))
    if day in ("31", "29") and month != "*":
        day = "28"
    return f"{minute} {hour} {day} {month} {weekday}"


def random_policy(rng: random.Random) -> dict[str, Any]:
    policy: dict[str, Any] = {"kind": "Policy", "name": "a", "schedule": random_schedule(rng)}
    if rng.random() < 0.5:
        policy["spread"] = rng.choice(("30m", "2h", "90m", "24h"))
    if rng.random() < 0.5:
        ends = [f"{rng.choice((0, 1, 2, 2, 3, 6, 22, rng.randrange(24)))}:{rng.choice((0, 0, 15, 30)):02}" for _ in "ab"]
        if ends[0] != ends[1]:
            policy["window"] = "-".join(ends)
    if rng.random() < 0.3:
        policy["missed"] = "skip"
    return policy


def random_keep_rules(rng: random.Random) -> dict[str, Any]:
    limits = {"last": 6, "hourly": 30, "daily": 14, "weekly": 8, "monthly": 12, "yearly": 4}
    keep: dict[str, Any] = {rule: rng.randint(1, high) for rule, high in limits.items() if rng.random() < 0.4}
    if rng.random() < 0.3 or not keep:
        keep["within"] = rng.choice(("36h", "2d", "7d", "4w"))
    if rng.random() < 0.5:
        keep["at_least"] = rng.randint(0, 5)
    return keep


def random_history(rng: random.Random, begin: int) -> list[Snapshot]:
    """Returns snapshots, newest first. The history can include weeks of downtime and a clock that was years ahead."""
    at, monotonic, clock_error = begin, 10 * DAY, 0
    snapshots: list[Snapshot] = []
    partial_rate, max_step = rng.choice((0, 0.2, 0.8, 1)), rng.choice((2 * HOUR, DAY, 5 * DAY, 40 * DAY))
    has_monotonic, has_clock_jumps = rng.random() < 0.8, rng.random() < 0.3
    for _ in range(rng.randint(1, 90)):
        step = rng.randint(MINUTE, max_step)
        at, monotonic = at + step, monotonic + step
        if rng.random() < 0.03:
            at += rng.randint(1, 40) * DAY
        if has_clock_jumps and rng.random() < 0.08:
            clock_error = 0 if clock_error else rng.randint(8, 4000) * DAY
        recorded = monotonic if has_monotonic and rng.random() < 0.97 else None
        snapshots.insert(0, Snapshot(at + clock_error, recorded, rng.random() >= partial_rate))
    return snapshots


class Crate:
    """Queries the Rust implementation through the example program `answers`."""

    def __init__(self, command: list[str]) -> None:
        self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)

    def ask(self, question: dict[str, Any]) -> Any:
        assert self.process.stdin and self.process.stdout
        self.process.stdin.write(json.dumps(question) + "\n")
        self.process.stdin.flush()
        return json.loads(self.process.stdout.readline())

    def offset(self, policy: dict[str, Any], source: str) -> int:
        """A source's delay within the spread, which the model cannot compute itself."""
        policy = {**policy, "schedule": "0 0 1 1 *", "time_zone": "UTC"}
        policy.pop("window", None)
        run = self.ask({"ask": "next", "policy": policy, "zone": "UTC", "source": source, "now": 1})
        offset: int = run["begins"] - 365 * DAY
        assert 0 <= offset < parse_duration(policy.get("spread", "1m")) and offset % MINUTE == 0, (policy, source, offset)
        return offset


def random_case(rng: random.Random, calendar: Calendar, crate: Crate) -> tuple[dict[str, Any], Callable[[], Any]]:
    """Returns a random question and a function that computes the model's answer."""
    zone = calendar.zone()
    now = calendar.time(zone)
    kind = rng.choice(("times", "next", "next", "next", "following", "overdue", "plan", "plan"))
    question: dict[str, Any] = {"ask": kind, "zone": zone.name}
    if kind == "times":
        text = random_schedule(rng)
        question |= {"schedule": text, "after": now, "count": 4}
        return question, lambda: list(islice(SourceSchedule({"schedule": text}, zone, 0).times(now), 4))
    if kind == "plan":
        keep, snapshots = random_keep_rules(rng), random_history(rng, now)
        rows = [[*asdict(snapshot).values()] for snapshot in snapshots]
        question |= {"policy": {"kind": "Policy", "name": "a", "keep": keep}, "taken": rows}
        return question, lambda: [sorted(reasons) for reasons in retention_reasons(snapshots, keep, zone)]
    policy, source = random_policy(rng), f"web{rng.randrange(99)}/data"
    timetable = SourceSchedule(policy, zone, crate.offset(policy, source))
    question |= {"policy": policy, "source": source}
    if kind == "overdue":
        return question | {"finished": now}, lambda: timetable.overdue_at(now)
    planned = now - rng.choice((rng.randrange(2 * HOUR), rng.randrange(2 * DAY), rng.randrange(40 * DAY), -4000 * DAY))
    failures = rng.choice((0, 0, 1, 2, 3, 4))
    failed_at = planned + rng.randrange(3 * HOUR) if failures else 0
    question |= {"planned": planned, "now": now, "failures": failures, "failed_at": failed_at}
    run = timetable.next(planned, now, failures, failed_at)
    if kind == "next":
        return question, lambda: run and asdict(run)
    return question | {"count": 4}, lambda: timetable.following(run, now, 4) if run else []


def simulate(rng: random.Random, calendar: Calendar, crate: Crate) -> str | None:
    """Simulates a controller that schedules one source. Returns a description of the first violated guarantee, if any."""
    zone = calendar.zone()
    now = calendar.time(zone)
    policy, source = random_policy(rng), f"web{rng.randrange(99)}/data"
    timetable = SourceSchedule(policy, zone, crate.offset(policy, source))
    is_fault_free = rng.random() < 0.4
    common = {"policy": policy, "zone": zone.name, "source": source}
    state = {"planned": now, "failures": 0, "failed_at": 0}
    last_start = 0
    overdue = crate.ask({"ask": "overdue", "finished": now, **common})
    for _ in range(40):
        question = {"ask": "next", "now": now, **state, **common}
        run = crate.ask(question)
        if run["begins"] > now:
            now = run["begins"]
            if not is_fault_free and rng.random() < 0.1:
                now += rng.choice((rng.randrange(3 * HOUR), rng.randrange(40 * DAY)))
            continue
        checks = {
            "starts outside its window": timetable.next_in_window(now) != now,
            "is overdue although nothing failed": is_fault_free and now > overdue,
            "repeats a run that was already caught up": not run["is_retry"] and run["planned"] <= last_start <= now,
            "is retried too soon": run["is_retry"] and 0 <= now - state["failed_at"] < RETRY_DELAYS[state["failures"] - 1],
        }
        if violated := [name for name, is_violated in checks.items() if is_violated]:
            return f"{json.dumps(question)}\n  crate: {run}\n  {violated}; last started at {last_start}, overdue at {overdue}"
        last_start = now
        if run["planned"] != state["planned"]:
            state = {"planned": run["planned"], "failures": 0, "failed_at": 0}
        now += rng.randrange(10 * MINUTE)
        if not is_fault_free and rng.random() < 0.3:
            state["failures"], state["failed_at"] = state["failures"] + 1, now
        else:
            state["failures"] = 0
            overdue = crate.ask({"ask": "overdue", "finished": now, **common})
        if not is_fault_free and rng.random() < 0.05:
            now += rng.choice((-1, 1)) * rng.randrange(3000 * DAY)
    return None


def normalize(question: dict[str, Any], answer: Any) -> Any:
    """Removes irrelevant differences: a start time in the past becomes now, and retention reasons are sorted."""
    if question["ask"] == "next" and answer:
        return {**answer, "begins": max(answer["begins"], question["now"])}
    if question["ask"] == "plan":
        return [sorted(reasons) for reasons in answer]
    return answer


def main() -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--cases", type=int, default=10_000)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--program", help="path of the example program `answers`, if it is already built")
    options = parser.parse_args()
    build = ["cargo", "run", "--quiet", "--package", "holdfast-policy", "--example", "answers"]
    crate, rng = Crate([options.program] if options.program else build), random.Random(options.seed)
    calendar = Calendar(rng)
    totals, mismatches = Counter[str](), Counter[str]()
    for number in range(options.cases):
        if number % 10 == 0:
            totals["simulation"] += 1
            if violation := simulate(rng, calendar, crate):
                mismatches["simulation"] += 1
                print(violation)
        question, model = random_case(rng, calendar, crate)
        answer, expected = crate.ask(question), model()
        totals[question["ask"]] += 1
        if normalize(question, answer) != normalize(question, expected):
            mismatches[question["ask"]] += 1
            if mismatches[question["ask"]] <= PRINTED_MAX:
                print(json.dumps(question), f"  crate: {answer}", f"  model: {expected}", sep="\n")
    for kind, count in totals.items():
        print(f"{kind}: {count} tried, {mismatches[kind]} differ")
    return 1 if mismatches else 0


if __name__ == "__main__":
    sys.exit(main())
