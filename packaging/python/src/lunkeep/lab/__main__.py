"""`python -m lunkeep.lab` is `lunkeep-lab`."""

import sys

from .cli import main

sys.exit(main())
