"""Draws groups of horizontal bars as SVG. A bar is the median of the runs, and its line spans all of them."""

from collections.abc import Iterator
from dataclasses import dataclass
from html import escape

# Colour-blind readers can tell them apart.
COLOURS = ["#0072b2", "#999999", "#e69f00", "#cc79a7"]
# In pixels.
WIDTH, LEFT, RIGHT, TOP, BAR, GAP = 760, 230, 90, 64, 16, 12


@dataclass(frozen=True)
class Spread:
    median: float
    min: float
    max: float

    def __str__(self) -> str:
        if digits(self.min) == digits(self.max):
            return digits(self.median)
        return f"{digits(self.median)} ({digits(self.min)}–{digits(self.max)})"


def digits(figure: float) -> str:
    """Rounds to three significant digits, or to two below 100."""
    significant = 3 if figure >= 100 else 2
    return f"{float(f'{figure:.{significant}g}'):,g}"


def text(x: float, y: float, content: str, attributes: str = "") -> str:
    return f'<text x="{x:.0f}" y="{y:.0f}"{attributes}>{escape(content)}</text>'


def box(x: float, y: float, width: float, height: float, colour: str) -> str:
    return f'<rect x="{x:.0f}" y="{y:.0f}" width="{width:.0f}" height="{height:.0f}" fill="{colour}"/>'


def legend(names: list[str]) -> Iterator[str]:
    x = LEFT
    for name, colour in zip(names, COLOURS):
        yield box(x, 35, 12, 12, colour)
        yield text(x + 17, 46, name)
        x += 45 + 7 * len(name)


def bar(y: float, spread: Spread | None, colour: str, scale: float) -> Iterator[str]:
    if spread is None:
        yield box(LEFT, y, 3, BAR - 2, colour)
        yield text(LEFT + 9, y + BAR - 4, "unfinished", ' font-style="italic"')
        return
    yield box(LEFT, y, spread.median * scale, BAR - 2, colour)
    yield box(LEFT + spread.min * scale, y + BAR / 2 - 1, (spread.max - spread.min) * scale, 1, "#222222")
    yield text(LEFT + spread.max * scale + 6, y + BAR - 4, digits(spread.median))


def chart(title: str, names: list[str], groups: dict[str, list[Spread | None]]) -> str:
    """Each group has one figure for each name; `None` if its run did not finish."""
    highest = max(spread.max for group in groups.values() for spread in group if spread)
    group_height = len(names) * BAR + GAP
    height = TOP + len(groups) * group_height

    lines = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {height}" width="{WIDTH}" '
        'font-family="sans-serif" font-size="13" fill="#222222">',
        box(0, 0, WIDTH, height, "#ffffff"),
        text(16, 22, title, ' font-weight="bold"'),
        *legend(names),
    ]
    for number, (label, group) in enumerate(groups.items()):
        top = TOP + number * group_height
        lines.append(text(LEFT - 10, top + len(names) * BAR / 2 + 4, label, ' text-anchor="end"'))
        for row, (spread, colour) in enumerate(zip(group, COLOURS)):
            lines += bar(top + row * BAR, spread, colour, (WIDTH - LEFT - RIGHT) / highest)
    return "\n".join([*lines, "</svg>\n"])
