"""The page's Markdown and CSV in Chromium, under the page's own policy."""

import json
import re
import shlex
import shutil
import subprocess
from html.parser import HTMLParser

import pytest

from gpulayer.cli.spreadsheet import csv_line
from tests.cache import CACHE
from tests.integration.daemon import Daemon
from tests.ui.browser import address_of, watched_page

SPECIFICATION = "commonmark-spec@0.31.2"
RENDER = """async (texts) => {
  const { mount } = await import("/ui/static/dom.js");
  const { markdown } = await import("/ui/static/markdown.js");
  return texts.map((text) => {
    const root = document.body.appendChild(document.createElement("div"));
    mount(root, () => markdown(text));
    root.querySelectorAll(".code > .title").forEach((title) => title.remove());
    root.remove();
    return root.firstChild.innerHTML;
  });
}"""
TAGS = {"p", "br", "hr", "ul", "ol", "li", "em", "strong", "s", "code", "pre", "div", "a", "blockquote"}
TAGS |= {"h3", "h4", "h5", "h6", "table", "thead", "tbody", "tr", "th", "td"}
HOSTILE = [
    "<script>alert(1)</script><img src=x onerror=alert(1)><iframe src=//example.com>",
    "[a](javascript:alert(1)) [b](JaVaScRiPt:alert(1)) [c](<java\tscript:alert(1)>) [d](&#106;avascript:alert(1))",
    "<javascript:alert(1)> [e](data:text/html,x) [f](vbscript:x) [g](file:///etc/passwd) [h](blob:http://a/b)",
    "[i](/ui/submit) [j](//example.com) [k](#login=code)\n\n[l]\n\n[l]: javascript:alert(1)",
    '![m](http://example.com/?secret) ![n](data:image/png;base64,AAAA) [o](http://example.com "\\" onclick=\\"x")',
    '```"><img src=x>\n</code></pre><img src=x>',
    "| <b>a</b> |\n|:-:|\n| <style>*{display:none}</style> |",
]


@pytest.fixture(scope="module")
def page(browser, tmp_path_factory):
    daemon = Daemon(tmp_path_factory.mktemp("markdown"))
    try:
        with watched_page(browser) as opened:
            opened.goto(address_of(daemon.start()))
            opened.get_by_label("API token").wait_for()
            yield opened
    finally:
        daemon.end()


class Outline(HTMLParser):
    """The elements and the words of some HTML."""

    def __init__(self, html):
        super().__init__()
        self.elements, self.marked = [], ""
        self.feed(html)

    def handle_starttag(self, tag, attributes):
        self.elements.append((tag, dict(attributes)))
        self.marked += " " if tag == "br" else self._mark("<", tag)

    def handle_endtag(self, tag):
        self.marked += "" if tag in ("br", "hr") else self._mark("</", tag)

    def handle_data(self, data):
        self.marked += data

    def _mark(self, opening, tag):
        # The page lowers the headings, wraps blocks, and keeps only the text of a relative link.
        return "" if tag in ("a", "div") else f" {opening}{re.sub('[1-6]', '', tag)}> "


def assert_is_inert(html):
    for tag, attributes in Outline(html).elements:
        assert tag in TAGS, html
        assert attributes.keys() <= {"class", "start", "href", "title", "target", "rel"}, html
        assert re.match("https?://|mailto:", attributes.get("href", "http://")), html


def test_markdown_becomes_elements(page):
    text = "# A\n\n1. *b*\n   - `c` [d](https://example.com)\n\n| e |\n|--:|\n| ~~f~~ &amp; |\n\n```py\nif g:\n    <h>"
    [html] = page.evaluate(RENDER, [text])
    assert html == (
        '<h3>A</h3><ol><li><em>b</em><ul><li><code>c</code> <a href="https://example.com/" '
        'title="https://example.com/" target="_blank" rel="noopener noreferrer">d</a></li></ul></li></ol>'
        '<div class="table"><table><thead><tr><th class="right">e</th></tr></thead><tbody><tr><td class="right">'
        "<s>f</s> &amp;</td></tr></tbody></table></div>"
        '<div class="code"><pre><code>if g:\n    &lt;h&gt;</code></pre></div>'
    )


def test_a_hostile_answer_stays_text_at_every_point_of_its_stream(page):
    for html in page.evaluate(RENDER, [text[:end] for text in HOSTILE for end in range(1, len(text) + 1)]):
        assert_is_inert(html)
    assert HOSTILE[0] in Outline(page.evaluate(RENDER, HOSTILE)[0]).marked


def test_a_deep_or_huge_answer_makes_a_bounded_number_of_elements(page):
    texts = ["*a " * 5000 + "end" + " a*" * 5000, "> " * 30 + "end", "*a* " * 50_000 + "end"]
    texts += [f"[r]: http://example.com/{'x' * 50_000}\n\n" + "[r] " * 5000 + "end"]
    for text, html in zip(texts, page.evaluate(RENDER, texts), strict=True):
        assert ("end" in html, len(Outline(html).elements) < 50, len(html) < len(text) + 1000) == (True, True, True)


def test_a_growing_answer_is_not_parsed_for_every_piece_and_ends_complete(page):
    parses, blocks = page.evaluate("""async () => {
      const render = (await import("/ui/static/markdown.js")).growingMarkdown();
      const results = new Set();
      let text = "";
      for (let piece = 0; piece < 3000; piece++) results.add(render((text += "Some *more* text.\\n\\n"), false));
      return [results.size, render(text, true).children.length];
    }""")
    assert (parses < 1000, blocks) == (True, 3000)


def test_the_pages_csv_is_that_of_the_command_line(page):
    cells = [
        "=1+1",
        "+1",
        "-1",
        "@a",
        "a;=b",
        'a; "=b',
        'say "a"',
        "a,b",
        "\t=1",
        "a\r\n=1",
        "\uff1d1",
        "a\u202eb",
        "é",
    ]
    cells += ["true", "NaN ", "mar-1", "marx", "007", "", "a\U000e0001", "a\xa0b", "Qwen/Qwen3-8B", 12, 0.25]
    assert page.evaluate("async (cells) => (await import('/ui/static/csv.js')).csvLine(cells)", cells) == csv_line(
        cells
    )


def test_engine_arguments_are_split_as_by_a_shell(page):
    lines = ["", " --a  b ", """--c '{"d": 1}' --e="f \\"g\\"" h\\ i '' "j\\k" """]
    script = "async (lines) => lines.map((await import('/ui/static/format.js')).wordsOf)"
    assert page.evaluate(script, [*lines, "--a 'b", 'a"']) == [*map(shlex.split, lines), None, None]


def examples_of_the_specification():
    directory = CACHE / SPECIFICATION
    if shutil.which("npm") is None:
        pytest.skip("npm is not installed")
    if not (directory / "node_modules/commonmark-spec").exists():
        subprocess.run(["npm", "install", "--ignore-scripts", "--prefix", directory, SPECIFICATION], check=True)
    script = "console.log(JSON.stringify(require('commonmark-spec').tests))"
    return json.loads(subprocess.check_output(["node", "-e", script], cwd=directory, text=True).replace("→", "\\t"))


@pytest.mark.full
def test_the_examples_of_the_commonmark_specification(page):
    examples = examples_of_the_specification()
    compared, differing = 0, []
    for example, html in zip(examples, page.evaluate(RENDER, [each["markdown"] for each in examples]), strict=True):
        assert_is_inert(html)
        raw_html = re.findall(r"<[/!?A-Za-z][^\s>]*", example["markdown"])
        if "<img" in example["html"] or any(each in example["html"] for each in raw_html):
            continue  # these stay text
        compared += 1
        if Outline(html).marked.split() != Outline(example["html"]).marked.split():
            differing.append(example["number"])
    # Example 25 has rare names of entities.
    assert (len(examples), compared, differing) == (652, 558, [25])
