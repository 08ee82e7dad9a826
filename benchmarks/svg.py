"""SVG helpers shared by the charts.

The markup is generated directly, because it takes a few lines and avoids a plotting dependency.
"""

from collections.abc import Iterable

# The Okabe-Ito palette, which is safe for colour-blind readers.
COLOURS = ("#56b4e9", "#009e73", "#e69f00", "#d55e00", "#cc79a7", "#0072b2")


def build_document(title: str, width: int, height: int, parts: Iterable[str]) -> str:
    """Wrap SVG elements in a document with a title and a white background."""
    return "\n".join(
        [
            f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {height}" '
            'font-family="sans-serif" font-size="12" fill="#222">',
            f"<title>{title}</title>",
            f'<rect width="{width}" height="{height}" fill="white"/>',
            *parts,
            "</svg>",
            "",
        ]
    )
