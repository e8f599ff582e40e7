#!/usr/bin/env python3
"""Runs a benchmark several times, and prints its output once. Each number that varies becomes its median and range, with two digits."""

import argparse
import re
import subprocess
from collections import Counter, defaultdict

from report import summary

NUMBER = re.compile(r"(?<![\w.])-?\d+(?:,\d{3})*(?:\.\d+)?")


def merge_numbers(texts: tuple[str, ...]) -> str:
    return texts[0] if len(set(texts)) == 1 else summary([float(text.replace(",", "")) for text in texts])


def merge(outputs: list[str]) -> list[str]:
    """Lines belong together if they differ only in their numbers and spaces, and are the same occurrence of such a line."""
    numbers: dict[tuple[tuple[str, ...], int], list[list[str]]] = defaultdict(list)
    for output in outputs:
        seen: Counter[tuple[str, ...]] = Counter()
        for line in output.splitlines():
            words = tuple(NUMBER.split(" ".join(line.split())))
            seen[words] += 1
            numbers[words, seen[words]].append(NUMBER.findall(line))
    lines = []
    for (words, _), rounds in numbers.items():
        figures = [*map(merge_numbers, zip(*rounds, strict=True)), ""]
        remark = "" if len(rounds) == len(outputs) else f"  [in {len(rounds)} of {len(outputs)} rounds]"
        lines.append("".join(text + figure for text, figure in zip(words, figures, strict=True)) + remark)
    return lines


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("command", nargs=argparse.REMAINDER)
    arguments = parser.parse_args()
    if not arguments.command:
        parser.error("the command is missing")
    outputs = []
    for number in range(1, arguments.rounds + 1):
        result = subprocess.run(arguments.command, stdout=subprocess.PIPE, text=True, check=False)
        if result.returncode != 0:
            raise SystemExit(f"{result.stdout}round {number} failed with status {result.returncode}")
        outputs.append(result.stdout)
    print(*merge(outputs), sep="\n")


if __name__ == "__main__":
    main()
