"""`thinwire share`: one script is in charge, and joiners only compute gradients for it.

The launchers are in `hosts`. Nothing here imports torch or a framework before the script does.

the two ends          _first; _joiner _session _worker; _settings _watching _devices
a Trainer's step      _trainer _trainer_check _pieces _effects _running
any other model       _calls _route _call_check _divided _forward _deferred _replay _takeover
its batch norm        _norms _lockstep
both cuts             _form _rows _trees _check _still _random
who computes what     _team _dealer _clock _report
what joiners follow   _replicas _state _following _stream _codec _numba _overlap
the connection        _link _messages _peer
"""
