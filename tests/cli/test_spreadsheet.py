"""Text in the CSV stays text in a spreadsheet, and numbers stay numbers."""

import csv
import gzip
import shutil
import subprocess
from xml.etree import ElementTree

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gpulayer.cli.spreadsheet import csv_line

FORMULAS = ["=1+2", "+1", "-1", "@SUM(A1)", "\t=1", "\r=1", "\n=1", " =1", "\uff1d1+2", '=1+2";=1+2', "\0=1"]
CONVERTED = ["1e5", "007", "2026-01-02", "1-2", "4090", "50%", "$5", "(1)", "true", "FALSE", "mar-1", "sept2", "'a"]
PLAIN = ["train", "gpu1", "web-2", "j-1e5", "NVIDIA H100 80GB", 'a "b", c', "marker-1", "may-flower", ""]
CONVERTED += ["#N/A", "7 pm", "1-mar", ".5", "1.5E-3", "2026-01-02T10:00", "5 €", "1 1/2", "1,000"]
PLAIN[:0] = ["7b", "1.5B", "3f9c2d1", "12ea45", "4x4", "./train.sh", "/srv/1", "[1, 2]", "été"]


@pytest.mark.parametrize("text", [*FORMULAS, *CONVERTED])
def test_text_that_a_spreadsheet_would_interpret_gets_an_apostrophe(text):
    assert csv_line([text]).startswith("\"'")


def test_ordinary_text_and_numbers_are_unchanged():
    assert next(csv.reader([csv_line([*PLAIN, 0.00001])], quoting=csv.QUOTE_NONNUMERIC)) == [*PLAIN, 0.00001]


@given(st.lists(st.text('=+-@;,"\t\r\n a1'), min_size=1, max_size=3), st.sampled_from(",;\t"))
def test_no_cell_begins_a_formula_with_any_separator(texts, separator):
    (cells,) = csv.reader(csv_line(texts).splitlines(), delimiter=separator)
    if separator == ",":
        assert len(cells) == len(texts)
    assert not [cell for cell in cells if cell.lstrip().startswith(("=", "+", "-", "@"))]


@pytest.mark.full
@pytest.mark.skipif(not shutil.which("ssconvert"), reason="needs Gnumeric's ssconvert")
def test_a_real_spreadsheet_reads_text_as_text_and_numbers_as_numbers(tmp_path):
    texts = [*FORMULAS, *CONVERTED, *PLAIN[:-1]]
    (tmp_path / "in.csv").write_text("".join(csv_line([text, 1.5]) for text in texts), encoding="utf-8")
    subprocess.run(["ssconvert", "in.csv", "out.gnumeric"], cwd=tmp_path, check=True, timeout=60)
    sheet = ElementTree.fromstring(gzip.decompress((tmp_path / "out.gnumeric").read_bytes()))
    string, number = "60", "40"
    assert [cell.get("ValueType") for cell in sheet.findall(".//{*}Cell")] == [string, number] * len(texts)


def test_a_reported_truth_value_is_exported_as_one():
    assert csv_line(["false", "7b", "=1", 1e-12], is_exact=True) == '"false","7b","\'=1",1e-12\r\n'
