"""The benchmark tables compute the lead correctly, and the README repeats figures of the benchmark page."""

from perf import report
from perf.support.table import print_table


def test_the_lead_is_over_the_best_peer_and_follows_the_unit(capsys):
    ours, slow, fast = ({"time, s": time, "tasks/s": rate} for time, rate in ((2, 30), (20, 1), (1, 10)))
    print_table(
        [{"slow": slow, "zmesh": ours | {"alone, s": 1234.5}, "fast": fast, "wire": {"time, s": 0.1}}], ["wire"]
    )
    assert [list(row.values()) for row in report.parse(capsys.readouterr().out)] == [
        ["time, s", "2.00", "20.0", "1.00", "0.100", "0.500x"],
        ["tasks/s", "30.0", "1.00", "10.0", "", "3.00x"],
        ["alone, s", "1,230", "", "", "", ""],
    ]


def test_the_lead_is_the_ratio_of_the_medians_and_a_tie_within_their_spreads(capsys):
    times = [(10, 30, 1), (12, 11, 1), (20, 13, 1)]
    rounds = [{"zmesh": {"t, s": ours}, "peer": {"t, s": peer}, "wire": {"t, s": wire}} for ours, peer, wire in times]
    print_table(rounds, ["wire"])
    (together,) = report.parse(capsys.readouterr().out)
    assert together["Lead"] == "1.08x, a tie"
    for one in rounds:
        print_table([one], ["wire"])
        print()
    assert report.combine_rows(tuple(report.parse(capsys.readouterr().out))) == together


def test_the_readme_has_the_figures_of_the_page():
    assert report.headlines(report.PAGE.read_text()) in report.README.read_text()


def test_each_command_of_the_page_exists_and_has_a_table():
    benchmarks = list(report.BENCHMARK.finditer(report.PAGE.read_text().split("\n## Results\n")[1]))
    assert benchmarks
    for benchmark in benchmarks:
        assert report.parse(benchmark[0]), benchmark[0]
        for _, _, first, second, *_ in (f"{line} -".split() for line in benchmark["commands"].splitlines()):
            assert (report.ROOT / (f"{second.replace('.', '/')}.py" if first == "-m" else first)).exists()


def test_the_rows_of_the_page_are_measured_in_three_rounds_with_the_spread(monkeypatch):
    def output_of(command, _, run):
        peer = "| |" if command == "alone" else f"{18 + 2 * run} | 2.00x |"
        return f"|  | zmesh | Ray | Lead |\n|-|-|-|-|\n| {command} | {9 + run} | {peer}\n| unpublished | 1 | | |\n"

    monkeypatch.setattr(report, "output_of", output_of)
    page = "<!-- machine -->\nMeasured on a laptop.\n<!-- /machine -->\n"
    page += "### One\n\n```console\n$ a\n$ b --rounds 1\n$ alone\n```\n\n| |\n|-|\n| a |\n| b --rounds 3 |\n| alone |\n"
    page = report.measured(page, "Measured on a server.", resume=False)
    assert {row[""]: row["zmesh"] for row in report.parse(page)} == {
        "a": "10.0 ±10%",
        "b --rounds 3": "9",
        "alone": "9",
    }
    assert page.count("Measured on") == page.count("a server") == 1
