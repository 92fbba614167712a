<?php

declare(strict_types=1);

/*
 * Usage: scripted-daemon.php SOCKET RESPONSE...
 *
 * Sends each response, "STATUS BODY" or "close", to one connection. Prints each request as a JSON line.
 */

$server = stream_socket_server("unix://$argv[1]");
echo "listening\n";
foreach (array_slice($argv, 2) as $response) {
    $connection = stream_socket_accept($server);
    $head = stream_get_line($connection, 65536, "\r\n\r\n");
    $length = preg_match('/^Content-Length: (\d+)/mi', $head, $match) ? (int) $match[1] : 0;
    [$method, $path] = explode(' ', $head);
    echo json_encode([$method, $path, stream_get_contents($connection, $length)]), "\n";
    if ($response !== 'close') {
        [$status, $body] = explode(' ', $response, 2);
        fwrite($connection, "HTTP/1.1 $status \r\nConnection: close\r\n\r\n$body");
    }
    fclose($connection);
}
