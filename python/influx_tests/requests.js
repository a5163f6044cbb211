// A script for k6, each of whose iterations sends one request.
import http from "k6/http";

export default function () {
  http.get(__ENV.URL);
}
