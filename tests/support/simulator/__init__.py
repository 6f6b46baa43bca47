"""Simulates a federation in one process: several instances on virtual time, with many kinds of
faults. Each run is deterministic.

The simulation runs the real code: codec, signatures, log, store on SQLite, and gossip. Only the
network, the clocks and the processes are simulated. One seed always gives the same run (`python -m
tests.support.simulator 1-100`).
"""

from tests.support.simulator.simulation import Failed, Simulation, SimulationResult

__all__ = ["Failed", "Simulation", "SimulationResult"]
