"""Align FASTQ reads with Bowtie 2 in parallel, call single-nucleotide variants, and check against a serial alignment.

Needs matplotlib, and Debian's packages bowtie2 (on every host) and bowtie2-examples. The default input is the example
data of Bowtie 2, by Ben Langmead and colleagues: simulated reads of the lambda phage genome, NCBI NC_001416.1.
"""

import argparse
import gzip
import itertools
import re
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

import numpy as np
from matplotlib.figure import Figure

import zmesh

EXAMPLES = Path("/usr/share/doc/bowtie2/examples")
BASES = "ACGT"
MIN_MAPPING_QUALITY, MIN_BASE_QUALITY = 20, 13
MIN_DEPTH, MIN_FRACTION = 10, 0.8  # the genome is haploid, so a real variant is in nearly all reads
CHUNKS_IN_FLIGHT_PER_CPU = 2


def read_genome(path: Path) -> str:
    """Return the sequence of a compressed FASTA file with one record."""
    _, *lines = gzip.decompress(path.read_bytes()).decode().splitlines()
    if any(line.startswith(">") for line in lines):
        raise SystemExit(f"{path} has several sequences, but this program handles only one")
    return "".join(lines).upper()


def read_chunks(paths: list[Path], reads: int) -> Iterator[bytes]:
    """Yield the records of compressed FASTQ files, a number of reads at a time."""
    for path in paths:
        with gzip.open(path) as file:
            while chunk := b"".join(itertools.islice(file, 4 * reads)):
                yield chunk


def build_index(genome: str) -> dict[str, bytes]:
    """Return the files of a Bowtie 2 index, so that hosts need no shared disk."""
    with tempfile.TemporaryDirectory() as directory:
        Path(directory, "genome.fa").write_text(f">genome\n{genome}\n")
        subprocess.run(["bowtie2-build", "genome.fa", "index"], cwd=directory, capture_output=True, check=True)
        return {path.name: path.read_bytes() for path in Path(directory).glob("index.*")}


def count_bases(index: dict[str, bytes], length: int, fastq: bytes) -> np.ndarray:
    """Align reads, and return how often each base was read at each position of the genome."""
    with tempfile.TemporaryDirectory() as directory:
        for name, content in index.items():
            Path(directory, name).write_bytes(content)
        command = ["bowtie2", "--quiet", "--no-head", "--no-unal", "-x", "index", "-U", "-"]
        sam = subprocess.check_output(command, input=fastq, cwd=directory).decode()
    counts = np.zeros((length, len(BASES)), np.int32)
    for record in sam.splitlines():
        _, _, _, start, mapping_quality, cigar, _, _, _, sequence, qualities, *_ = record.split("\t")
        if int(mapping_quality) >= MIN_MAPPING_QUALITY:
            for position, offset in aligned_pairs(int(start) - 1, cigar):
                if sequence[offset] in BASES and ord(qualities[offset]) - 33 >= MIN_BASE_QUALITY:
                    counts[position, BASES.index(sequence[offset])] += 1
    return counts


def aligned_pairs(position: int, cigar: str) -> Iterator[tuple[int, int]]:
    """Yield the position in the genome and the offset in the read of each aligned base."""
    offset = 0
    for digits, operation in re.findall(r"(\d+)(\D)", cigar):
        size = int(digits)
        if operation in "M=X":
            yield from zip(range(position, position + size), range(offset, offset + size), strict=True)
        position += size * (operation in "M=XDN")
        offset += size * (operation in "M=XIS")


def count_in_parallel(index: dict[str, bytes], length: int, chunks: Iterator[bytes]) -> np.ndarray:
    """Sum the counts of all chunks. Only a few are in flight, so the input can be larger than memory."""
    shared, task = zmesh.put(index), zmesh.remote(count_bases)
    limit = CHUNKS_IN_FLIGHT_PER_CPU * zmesh.cluster_resources()["CPU"]
    total, pending = np.zeros((length, len(BASES)), np.int32), []
    for chunk in chunks:
        if len(pending) >= limit:
            (done,), pending = zmesh.wait(pending)
            total += zmesh.get(done)
        pending.append(task.remote(shared, length, chunk))
    return sum(zmesh.get(pending), total)


def call_variants(genome: str, counts: np.ndarray) -> np.ndarray:
    """Return the positions at which nearly all reads agree on another base than that of the genome."""
    depth = counts.sum(axis=1)
    differs = np.array(list(BASES))[counts.argmax(axis=1)] != np.array(list(genome))
    return np.flatnonzero(differs & (depth >= MIN_DEPTH) & (counts.max(axis=1) >= MIN_FRACTION * depth))


def draw(counts: np.ndarray, variants: np.ndarray, path: str) -> None:
    """Plot the read depth along the genome, with the variants marked."""
    figure = Figure(figsize=(8, 2.8), layout="constrained")
    axes, depth = figure.subplots(), counts.sum(axis=1)
    axes.fill_between(range(len(depth)), depth, color="0.8", linewidth=0, label="read depth")
    axes.plot(variants, depth[variants], ".", color="C3", label=f"{len(variants)} variants")
    axes.set(xlabel="position in the genome", ylabel="reads", xlim=(0, len(depth)), ylim=(0, None))
    axes.spines[["top", "right"]].set_visible(False)
    figure.legend(loc="outside upper center", ncols=2, frameon=False)
    figure.savefig(path, dpi=110)


def main() -> None:
    """Call the variants, write them to variants.tsv, check them and plot them."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("reads", type=Path, nargs="*", default=sorted(EXAMPLES.glob("reads/reads_?.fq.gz")))
    parser.add_argument("--genome", type=Path, default=EXAMPLES / "reference/lambda_virus.fa.gz")
    parser.add_argument("--chunk", type=int, default=1000, help="reads for each task")
    options = parser.parse_args()
    if not options.reads or not options.genome.exists():
        parser.error("install Debian's bowtie2-examples, or name your own reads and genome")

    genome = read_genome(options.genome)
    index = build_index(genome)
    counts = count_in_parallel(index, len(genome), read_chunks(options.reads, options.chunk))
    variants = call_variants(genome, counts)
    rows = [f"{at + 1}\t{genome[at]}\t{BASES[counts[at].argmax()]}\t{counts[at].sum()}\n" for at in variants]
    Path("variants.tsv").write_text("position\treference\tvariant\tdepth\n" + "".join(rows))
    print(f"{len(variants)} variants in {len(genome):,} bases, at a mean depth of {counts.sum() / len(genome):.0f}")

    serial = count_bases(index, len(genome), b"".join(read_chunks(options.reads, options.chunk)))
    if not np.array_equal(counts, serial):
        raise SystemExit("the counts differ from those of a serial run of bowtie2")
    print("all counts equal those of a serial run of bowtie2")
    draw(counts, variants, "variants.png")


if __name__ == "__main__":
    main()
