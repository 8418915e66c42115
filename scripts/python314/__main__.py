"""Usage: python -m scripts.python314 FOLDER"""

import sys
from pathlib import Path

from scripts.python314.rewrite import copy_tree

if len(sys.argv) != 2:
    sys.exit(__doc__)
copy_tree(Path(sys.argv[1]))
