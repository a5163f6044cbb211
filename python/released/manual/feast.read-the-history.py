from feast import FeatureStore
from stela.feast import history

(events,) = history(FeatureStore("."), "stats", [{"driver_id": 1001}], limit=10)
for event in events:
    print(event.event_timestamp, event.features["trips"])
