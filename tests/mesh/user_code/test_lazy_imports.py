"""Tasks can use the lazy imports of their script. Before Python 3.15, `__lazy_modules__` has no effect."""

import subprocess
import sys

SCRIPT = """
__lazy_modules__ = ["colorsys", "fractions", "statistics", "textwrap", "wave"]
__lazy_modules__ += ["xml.dom.minidom", "xml.etree.ElementTree"]
import colorsys, statistics as stats, sys, textwrap, wave, xml.dom.minidom, xml.etree.ElementTree, zmesh
from fractions import Fraction

@zmesh.remote
def task():
    return colorsys.rgb_to_hsv(0, 0, 1)[2], str(Fraction(2, 4)), xml.etree.ElementTree.fromstring("<a/>").tag

@zmesh.remote
class Actor:
    def method(self):
        return stats.median([1, 2, 9]), xml.dom.minidom.parseString("<b/>").firstChild.tagName

zmesh.init("local", num_cpus=2)
assert zmesh.get(task.remote()) == (1, "1/2", "a")
assert zmesh.get(Actor.remote().method.remote()) == (2, "b")
assert list(zmesh.map(lambda text: textwrap.dedent(text), [" c"])) == ["c"]
assert ("wave" in sys.modules) == (sys.version_info < (3, 15)), "an import that no task uses stays lazy"
"""


def test_tasks_and_actors_use_the_lazy_imports_of_their_script(tmp_path):
    (tmp_path / "script.py").write_text(SCRIPT)
    done = subprocess.run([sys.executable, "script.py"], cwd=tmp_path, capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stderr
